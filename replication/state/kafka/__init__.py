"""The replicated state that only Kafka's clients use."""
