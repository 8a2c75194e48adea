"""The command line, and the offline tools that inspect, repair, restore and migrate log directories."""
