"""The handlers of the HTTP routes, a module for each subject."""
