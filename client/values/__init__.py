"""Record values as JSON, and as models of pydantic."""
