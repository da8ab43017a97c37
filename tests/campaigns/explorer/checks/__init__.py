"""The rules that no step may break.

An *outcome* is what a user could notice, such as a stale read. A *lemma* is a step of the argument
why that cannot happen, such as "a vote is on the disk before it is sent". A lemma fails as soon as
the code takes a wrong step, without the bad luck that would turn the step into damage.

The checks rely on their own records of disks and messages, and read only a core's public state.
"""
