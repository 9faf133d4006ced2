"""Checks that reject an invalid run before its trainer and engines start. Start reading at `preflight`."""
