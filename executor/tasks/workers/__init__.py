"""The driver's requests to its worker processes: reward functions, graders, agents and repository servers.

frames           Defines the wire format, and the worker's end of a connection.
channel          Matches a worker's replies to concurrent requests, and detects its loss.
pool             Starts local workers on demand, each for one request at a time.
python_defaults  Lets the code in a worker fork and get an event loop, as on Python 3.12.
"""
