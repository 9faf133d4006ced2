"""The parts from which a document is read: its tree, its origins, its short keys and the shipped examples."""
