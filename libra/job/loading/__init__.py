"""The steps that bring a config tree into one spelling, and add what other files say about the job."""
