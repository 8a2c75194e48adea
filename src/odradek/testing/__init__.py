"""Run a broker inside an application or test suite, as a child process or in a thread."""
