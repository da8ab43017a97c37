"""Kafka's wire format: fields, messages and error codes."""
