"""The problems that the console reports, and the checks that find them in snapshots. The checks are pure functions."""
