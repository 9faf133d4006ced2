"""A reward in a module of its own. A reward's process imports its module, and that of a test takes seconds."""


def length(response):
    return len(response)
