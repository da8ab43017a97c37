"""Administrative changes of streams, groups and tokens: what they cover, and what they cost.

Each change has a plan, which only reads, and a step that applies it. A dry run prints the plan.
"""
