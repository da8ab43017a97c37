"""Admission of requests: authorization, limits, and fair scheduling."""
