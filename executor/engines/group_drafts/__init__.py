"""The driver's side of speculative decoding that drafts from other rollouts of the same prompt.

`libra/cost/serving/group_drafts.py` describes the method, called group drafts.
"""
