"""Admission of requests: who may ask, how much at once, and in which order."""
