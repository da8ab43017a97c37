"""The Kafka protocol, served on the same port as HTTP."""
