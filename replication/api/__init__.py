"""The API that a front end calls on a replica, one module per subject."""
