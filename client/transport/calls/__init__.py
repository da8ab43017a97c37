"""One API call, apart from its connection: its description, retries and session."""
