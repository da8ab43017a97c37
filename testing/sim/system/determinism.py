"""The replacements for clocks, random numbers, process ids and the hashes of objects."""

from __future__ import annotations

import builtins
import ctypes
import datetime
import gc
import os
import random
import threading
import time
import uuid
import weakref
from abc import ABC
from collections.abc import Callable, Iterator
from typing import Any, Final, Generic, get_origin

from .kernel import kernel

WALL_START_S: Final = 1_800_000_000
"""The wall clock at virtual time 0: 2027-01-15 08:00:00 UTC."""

real_thread_time: Final = time.thread_time
"""The real CPU clock, which all simulated threads share. Nothing simulated may depend on it."""

_entropy: Final = random.Random(0)
_seed: Final = random.Random.seed
_build_class: Final = builtins.__build_class__
_numbers: Final[dict[int, tuple[int, object]]] = {}
"""(serial number, reference) of each live `Numbered` object hashed so far, by address."""
_address: Final = object.__hash__  # `id` would call the audit hook


def reseed(seed: int) -> None:
    kernel.chance.seed(f"kernel {seed}")
    _entropy.seed(f"entropy {seed}")
    random.seed(f"programs {seed}")


def monotonic() -> float:
    process = kernel.process
    return process.machine.uptime_s + process.now()


def wall() -> float:
    process = kernel.process
    return WALL_START_S + process.machine.wall_shift_s + process.now()


def _clock(which: int) -> float:
    return wall() if which == time.CLOCK_REALTIME else monotonic()


def _in_ns(clock: Callable[..., float]) -> Callable[..., int]:
    return lambda *args: int(clock(*args) * 1e9)


def _install_clocks() -> None:
    clocks: dict[str, Callable[..., Any]] = {"time": wall, "clock_gettime": _clock}
    clocks |= dict.fromkeys(("monotonic", "perf_counter", "process_time", "thread_time"), monotonic)
    clocks |= {f"{name}_ns": _in_ns(clock) for name, clock in clocks.items()}
    for name in ("gmtime", "localtime", "ctime"):
        real = getattr(time, name)
        clocks[name] = lambda at=None, real=real: real(wall() if at is None else at)
    strftime, asctime = time.strftime, time.asctime
    clocks["strftime"] = lambda form, at=None: strftime(form, at or time.localtime())
    clocks["asctime"] = lambda at=None: asctime(at or time.localtime())
    clocks["sleep"] = kernel.sleep
    # Like the functions that they replace, these must not become methods when a class keeps them.
    vars(time).update({name: staticmethod(clock) for name, clock in clocks.items()})
    utc = datetime.UTC
    _patch_builtin(
        datetime.datetime,
        now=lambda cls, tz=None: cls.fromtimestamp(wall(), tz),
        utcnow=lambda cls: cls.fromtimestamp(wall(), utc).replace(tzinfo=None),
    )
    _patch_builtin(datetime.date, today=lambda cls: cls.fromtimestamp(wall()))


def _patch_builtin(kind: type, **methods: Callable[..., object]) -> None:
    """Replace class methods of a C type in place, because C libraries need the exact type."""
    (attributes,) = gc.get_referents(vars(kind))
    attributes.update({name: classmethod(method) for name, method in methods.items()})
    ctypes.pythonapi.PyType_Modified(ctypes.py_object(kind))


def _reseed_objects(self: random.Random, a: Any = None, version: int = 2) -> None:
    _seed(self, _entropy.getrandbits(128) if a is None else a, version)


class Numbered:
    """A base class whose instances hash by a serial number instead of their address.

    Addresses differ from run to run, and with them the order of a set of tasks or connections.
    """

    __slots__ = ()

    def __hash__(self) -> int:
        if known := _numbers.get(_address(self)):
            return known[0]
        inherited = super().__hash__
        if getattr(inherited, "__objclass__", None) is not object:  # a mixin before `str`
            return inherited()
        return _number_of(self)


def new_hash(thing: object) -> int:
    """Return the hash of an object that has none yet."""
    return kernel.number()


def _number_of(thing: object) -> int:
    key = _address(thing)
    if key not in _numbers:
        try:
            reference: object = weakref.ref(thing, lambda _: _numbers.pop(key))
        except TypeError:
            reference = thing  # it must live on, or another object would get its address
        _numbers[key] = new_hash(thing), reference
    return _numbers[key][0]


class WeakSet(weakref.WeakSet[Any]):
    """A WeakSet with deterministic iteration order; asyncio keeps async generators in one."""

    def add(self, item: object) -> None:
        _number_of(item)
        super().add(item)

    def __iter__(self) -> Iterator[Any]:
        return iter(sorted(super().__iter__(), key=_number_of))


def _install_class_numbering(body: Any, name: str, /, *bases: Any, **options: Any) -> Any:
    """Replace `__build_class__`: add `Numbered` as a base of classes that have no other base.

    A `__hash__` in the class itself would keep `dataclass` from adding its own.
    """
    if not options and all(each in (object, ABC) or get_origin(each) is Generic for each in bases):
        bases = (*(each for each in bases if each is not object), Numbered)
    built = _build_class(body, name, *bases, **options)
    if getattr(built, "__dict__", {}).get("__hash__") is object.__hash__:
        built.__hash__ = _number_of
    return built


def install() -> None:
    _install_clocks()
    urandom = _entropy.randbytes
    vars(os).update(urandom=urandom, getpid=lambda: kernel.process.pid)
    random.Random.seed = _reseed_objects  # type: ignore[method-assign]
    vars(random).update(_urandom=urandom, seed=vars(random)["_inst"].seed)
    vars(uuid).update(_generate_time_safe=None, _node=0x02_00_00_00_00_01)
    threading.Thread.__hash__ = _number_of  # type: ignore[method-assign,assignment]
    vars(weakref).update(WeakSet=WeakSet)
    os.environ["AIOKAFKA_NO_EXTENSIONS"] = "1"  # they read the real clock
    vars(builtins).update(__build_class__=_install_class_numbering)
