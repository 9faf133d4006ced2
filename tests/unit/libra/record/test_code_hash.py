"""The hash of the sources follows every edit, and reads the files only after one."""

import hashlib
import os

from libra.record import host


def test_sources_are_read_again_only_after_a_change(tmp_path, monkeypatch):
    monkeypatch.setattr(host, "_ROOT", tmp_path)
    (tmp_path / "pack").mkdir()
    (file := tmp_path / "pack/a.py").write_text("x = 1")
    first = host.code_hash(["pack"])
    assert first == hashlib.sha256(b"pack/a.pyx = 1").hexdigest()

    with monkeypatch.context() as patch:
        patch.setattr(host, "open", None, raising=False)
        assert host.code_hash(["pack"]) == first

    file.write_text("x = 2")
    os.utime(file, ns=(0, 0))  # The clock of the file system may not have moved since the first write.
    edited = host.code_hash(["pack"])
    (tmp_path / "pack/b.yaml").touch()
    assert len({first, edited, host.code_hash(["pack"])}) == 3
