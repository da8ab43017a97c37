"""Value types shared by the state machine, the API and the protocols."""
