"""Side streams and links, which hold large Kafka transactions."""
