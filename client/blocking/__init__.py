"""The machinery behind `Client` and the other `sync_*.py` classes: a loop on a thread of its own.

The rule for all code that runs on a calling thread: a signal handler may raise, or call the client
and wait for it, between any two steps. So that code

- holds no lock that another thread needs, and waits only on a lock made for that one wait, with
  `acquire_interruptibly`;
- changes shared state in single steps, each of which leaves it valid;
- records that something is done only after doing it, so that the next call repeats what an
  interrupt has cut short.

Everything else runs on the loop, where Python runs no signal handlers. An append or a read may
start on the calling thread (`LoopThread.run_inline`, `transport/links/direct.py`): code that it can
reach must await `Lifetime.switch_to_loop` before it uses asyncio, or state that only the loop may
change.
"""
