"""What is said of a resolved job: its statement, its warnings and the error of its costs."""
