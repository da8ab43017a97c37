"""Responses whose size follows the state: made in steps, kept compressed, and sent in pieces."""
