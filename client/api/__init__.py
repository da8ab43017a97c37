"""The client's API calls, one module per subject."""
