from programs import BUILD, assert_lines, run


def test_a_library_for_another_processor_ends_the_program_before_main():
    output = run(BUILD / "tests/unit/core/simd/processor_test", status=1)
    assert_lines(
        output,
        once=["^tutti: built for another processor: run scripts/build here"],
        never=["^processor_test"],
    )
