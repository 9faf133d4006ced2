"""The planner on randomly drawn jobs, against the best static layout of a simulated grid."""
