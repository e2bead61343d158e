"""A buffer of a wrong type gets exactly one error from the compiler, and that says what is wrong."""

import re

from programs import CONFIG, ROOT, execute, run

INCLUDE = ROOT / "include"
PROGRAM = """
#include <Eigen/Core>
#include <list>
#include <tutti/tutti.hpp>
struct Plain { int x; };
struct Pointing { float* first; float* data(); int size(); };
void calls(tutti::Communicator& world, tutti::Op op, std::vector<float> floats,
           const std::vector<float> constant, std::list<float> list, std::vector<bool> bits,
           std::vector<std::string> strings, std::vector<std::span<int>> spans, Plain plain, short small,
           double number, Eigen::VectorXf eigen, Pointing pointing) {
"""
MISTAKES = {
    "world.allreduce(floats.data(), op)": "a pointer has no size",
    "world.send(&number, 1)": "a pointer has no size",
    "world.allreduce(list, op)": "a contiguous range",
    "world.broadcast(bits, 0)": "not vector<bool>",
    "world.allgather(strings, strings)": "a contiguous range",
    "world.receive(spans)": "a contiguous range",
    "world.send(eigen + eigen, 1)": "an evaluated dense object",
    "world.send((eigen * 2).array(), 1)": "an evaluated dense object",
    "world.send((eigen * 2).transpose(), 1)": "an evaluated dense object",
    "world.broadcast(pointing, 0)": "a contiguous range",
    "world.broadcast({&plain, 1}, 0)": "pass std::span",
    "world.allreduce({constant.data(), 1}, op)": "is const",
    'world.allgather_value("abc")': "allgather_strings",
    "world.allreduce(plain, op)": "reductions need",
    "world.reduce(small, op, 0)": "reductions need",
    "world.allreduce(constant, op)": "is const",
    "world.allreduce(number + 1, op)": "result is a temporary",
    "world.broadcast(std::vector<int>(3), 0)": "result is a temporary",
    "world.receive(std::array<int, 2>{})": "result is a temporary",
    "world.allreduce((eigen * 2).eval(), op)": "the buffer for the result is",
    "world.allreduce(Eigen::Vector3f(), op)": "result is a temporary",
    "world.allgather_async(1.0F, floats).wait()": "lives until wait()",
    "world.allreduce_async(world.allocate<float>(1), floats, op).wait()": "lives until wait()",
    "world.allgather(number, floats)": "the same element type",
    "world.allgather_value(strings[0])": "allgather_strings",
    "world.allocate<Plain>(1)": "expected float",
}


def test_each_mistake_gets_one_error():
    source = (
        PROGRAM
        + "".join(f'#line {number} "mistake"\n{call};\n' for number, call in enumerate(MISTAKES, 1))
        + "}\n"
    )
    command = [
        CONFIG.cxx,
        "-std=c++20",
        "-fsyntax-only",
        f"-I{INCLUDE}",
        "-isystem",
        CONFIG.eigen,
        "-xc++",
        "-",
    ]
    is_clang = "clang" in run(CONFIG.cxx, "--version")
    output = execute(*command, *["-ferror-limit=0"] * is_clang, input=source, env={"LC_ALL": "C"}).stderr
    errors = re.findall(r"error: (.*)", output)
    lines = re.findall(r"^mistake:(\d+):", output, re.MULTILINE)
    assert len(errors) == len(lines) == len(MISTAKES), output
    for line, error in zip(lines, errors):
        call, expected = list(MISTAKES.items())[int(line) - 1]
        assert expected in error, call
