"""One module for each feature, with its operations and its readers. All are found by themselves."""
