"""What must hold for every job. Each module compares one output of Libra with the mocks' books."""
