"""Packs the build with cpack, and tests the unpacked result. clean_debian.sh tests a real installation."""

import re
import shutil

import pytest
from programs import BUILD, ROOT, assert_line, run

pytestmark = [
    pytest.mark.long("package"),
    pytest.mark.skipif(not shutil.which("dpkg-shlibdeps"), reason="needs dpkg-dev"),
]


@pytest.fixture(scope="module")
def deb(tmp_path_factory):
    folder = tmp_path_factory.mktemp("deb")
    run(
        "cpack",
        "--config",
        BUILD / "CPackConfig.cmake",
        "-B",
        folder,
        "-D",
        "CPACK_PACKAGE_CONTACT=Test Suite <test@example.org>",
    )
    return next(folder.glob("*.deb"))


@pytest.fixture(scope="module")
def files(deb):
    run("dpkg-deb", "--raw-extract", deb, deb.parent / "files")
    return deb.parent / "files"


def test_the_metadata(deb, files):
    control = (files / "DEBIAN/control").read_text()
    assert_line(r"^Depends: .*libstdc\+\+6 \(>= (1[6-9]|[2-9]\d)", control)
    assert_line(r"^Recommends: .*python3-matplotlib", control)
    assert not re.search(r"^Depends: .*(cuda|nccl|torch|tutti)", control, re.MULTILINE)
    assert "ldconfig" in (files / "DEBIAN/triggers").read_text()
    assert ("~native" in deb.name) == ("TUTTI_SIMD:STRING=native" in (BUILD / "CMakeCache.txt").read_text())


def test_the_contents(files):
    assert sorted(path.name for path in (files / "usr").iterdir()) == ["bin", "include", "lib", "share"]
    for name in (
        "doc/tutti/copyright",
        "doc/tutti/changelog.gz",
        "doc/tutti/NEWS.gz",
        "man/man1/tutti.1.gz",
        "bash-completion/completions/tutti",
        "zsh/vendor-completions/_tutti",
    ):
        assert (files / "usr/share" / name).stat().st_size > 100
    for binary in (files / "usr/bin/tutti", *files.rglob("*.so")):
        headers = run("readelf", "--sections", "--dynamic", binary)
        assert ".symtab" not in headers and str(BUILD) not in headers


def test_the_examples_build_and_run(files):
    run(ROOT / "tests/package/use_installed.sh", files / "usr", "examples", "preload", timeout=300)


@pytest.mark.skipif(not shutil.which("lintian"), reason="needs scripts/setup --package")
def test_lintian_finds_no_error(deb):
    print(run("lintian", "--fail-on", "error", deb, timeout=300))
