"""One module per feature, with its operations and readers. They are discovered automatically."""
