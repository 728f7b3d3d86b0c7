"""The sources of advice, and the survey that runs them in each database."""
