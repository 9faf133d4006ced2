"""Checks that reject an invalid run before it uses any GPU. Start reading at `preflight`."""
