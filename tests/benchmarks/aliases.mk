# Included by the Makefile. Each target is short for `make load NAME=…`; new loads get no alias.
ALIASES := memory catchup backup archive disaster compaction millions streams order indexes \
	contains conditions aggregates jobs otlp handler sends restarts tls builds counts floods \
	neighbour far-learner second-site simulation kafka-clients kafka-transactions demo failovers \
	applications copies logs ship log-view filters scans many kafka-speed event-stores bench-small \
	bench bench-peers growth profile

.PHONY: $(ALIASES)
$(ALIASES):
	@$(MAKE) --no-print-directory load NAME=$(@:bench-%=%)
