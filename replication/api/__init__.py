"""The calls that a front end makes on a replica, a file for each subject."""
