"""`cute sim --mode whole`: the project's own scenario, with real clients of all three protocols."""
