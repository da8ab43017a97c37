"""A node's measurements of itself and its peers, and the reports and handovers that follow."""
