"""The process in which the client runs: its platform, threads, forks, imports and loggers."""
