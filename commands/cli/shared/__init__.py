"""The options, prompts and output that most commands use."""
