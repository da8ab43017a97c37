"""Parts of a request that all protocols share: checks, budgets, pages, problems."""
