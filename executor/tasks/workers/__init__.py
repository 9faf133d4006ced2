"""The driver's requests to its worker processes: reward functions, graders, agents and repository servers.

frames    Defines the wire format, and the worker's end of a connection.
channel   Matches replies to requests, and detects a lost worker.
pool      Starts local workers on demand, each for one request at a time.
"""
