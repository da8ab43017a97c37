"""TLS between nodes and towards clients: certificates, and bounded handshakes."""
