"""The handlers of the commands, with a module for each subject.

A handler takes the state, the command, and its entry's index and term, and returns a result or a
refusal. It looks up what the command refers to, and updates the tables that it affects; the tables
enforce their own rules. `machine.py` lists the handlers, and has the rules that all must follow.
"""
