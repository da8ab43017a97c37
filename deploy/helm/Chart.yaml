apiVersion: v2
name: cute-logger
description: A Raft-replicated log, with TLS, tokens and backups
type: application
version: 0.18.0
appVersion: 0.18.0
