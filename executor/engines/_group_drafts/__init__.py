"""The driver's side of group drafts: speculative decoding from other rollouts' output.

`libra/cost/serving/_group_drafts.py` describes the method.
"""
