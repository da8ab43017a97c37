"""Kafka's consumer groups: membership and rebalancing."""
