"""Count Python calls in each process that has this folder in PYTHONPATH.

SIGUSR2 writes the counts to the folder named by COUNTED, and resets them.
"""

import json
import os
import signal
import sys
import threading
from collections import Counter

calls = Counter()


def count(frame, event, _):
    if event == "call":
        calls[frame.f_code] += 1


def tell(*_):
    sys.setprofile(None)
    named = Counter()
    for code, times in calls.items():
        named[f"{code.co_filename}:{code.co_qualname}"] += times
    calls.clear()
    path = f"{os.environ['COUNTED']}/{os.getpid()}"
    with open(path, "w") as file:
        json.dump(named, file)
    os.replace(path, f"{path}.json")
    sys.setprofile(count)


signal.signal(signal.SIGUSR2, tell)
threading.setprofile(count)
sys.setprofile(count)
