#include "gpu/ptx/parser.hpp"

#include <algorithm>
#include <cctype>
#include <exception>
#include <utility>
#include <vector>

#include "base/error.hpp"
#include "gpu/ptx/arithmetic.hpp"
#include "gpu/ptx/mnemonic.hpp"

namespace tutti::ptx {

namespace {

constexpr std::size_t npos = std::string_view::npos;

std::string_view trim(std::string_view text, std::string_view characters = " \t") {
  const std::size_t first = text.find_first_not_of(characters);
  return first == npos ? "" : text.substr(first, text.find_last_not_of(characters) - first + 1);
}

/// Removes the text up to and including the first of the separators. Returns it without blanks around it.
std::string_view pop_until(std::string_view& text, std::string_view separators) {
  const std::size_t end = text.find_first_of(separators);
  const std::string_view first = trim(text.substr(0, end));
  text = end == npos ? "" : trim(text.substr(end + 1));
  return first;
}

/// Parses an integer, or the hexadecimal bits of a floating-point number, such as 0f3F800000.
std::uint64_t parse_literal(std::string_view text) {
  const bool is_floating = text.starts_with("0f") || text.starts_with("0d");
  // stoull negates modulo 2^64, which gives the two's complement.
  return std::stoull(std::string(text.substr(is_floating ? 2 : 0)), nullptr, is_floating ? 16 : 0);
}

/// Selects the opcode of ld, st or atom, and takes their modifiers.
void decode_memory_access(Mnemonic& mnemonic, Instruction& instruction) {
  instruction.type = mnemonic.type();
  if (mnemonic.take("shared"))
    instruction.space = StateSpace::shared;
  else if (mnemonic.name() == "ld" && mnemonic.take("param"))
    instruction.space = StateSpace::parameter;
  else
    mnemonic.take("global");  // generic addresses are global too, since cvta supports no other space
  if (mnemonic.name() == "atom") {
    mnemonic.require("add");
    if (instruction.type.is_floating()) throw SystemError("atom is implemented only for integers");
    instruction.opcode = Opcode::atomic_add;
    return;
  }
  // The operands tell the length of a vector, and the choice of cache (.nc) does not change values.
  for (const char* modifier : {"v2", "v4", "nc"}) mnemonic.take(modifier);
  instruction.opcode = mnemonic.name() == "ld" ? Opcode::load : Opcode::store;
}

/// Completes an instruction whose operands have been parsed.
void decode(Mnemonic& mnemonic, Instruction& instruction) {
  const std::string& name = mnemonic.name();
  if (name == "ld" || name == "st" || name == "atom") {
    decode_memory_access(mnemonic, instruction);
  } else if (name == "bra") {
    mnemonic.take("uni");
    instruction.opcode = Opcode::branch;
  } else if (name == "ret") {
    instruction.opcode = Opcode::exit;
  } else if (name == "bar") {
    mnemonic.require("sync");
    instruction.opcode = Opcode::barrier;
  } else if (name == "shfl") {
    mnemonic.require("sync");
    mnemonic.require("bfly");
    instruction.opcode = Opcode::shuffle_xor;
  } else if (name == "vote") {
    mnemonic.require("sync");
    mnemonic.require("ballot");
    instruction.opcode = Opcode::ballot;
  } else if (name == "mov" && instruction.destinations.size() > 1) {
    instruction.type = mnemonic.type();
    instruction.opcode = Opcode::unpack;
  } else {
    instruction.operation = decode_operation(mnemonic, instruction.sources.size());
    if (instruction.destinations.size() != 1 || instruction.sources.size() > Sources().size())
      throw SystemError("this number of operands is not implemented");
  }
  mnemonic.check_all_taken();
}

class Parser {
 public:
  Kernel parse(std::string_view source) {
    while (!source.empty()) {
      std::string_view line = pop_until(source, "\n");
      line = line.substr(0, line.find("//"));
      while (!line.empty()) {
        // Braces around statements only limit the scope of temporary registers, which can be shared.
        const std::string_view statement = pop_until(line, ";");
        parse_statement(statement.substr(std::min(statement.find_first_not_of("{}) \t"), statement.size())));
      }
    }
    for (const auto& [branch, label] : branches_) kernel_.code[branch].target = labels_.at(label);
    kernel_.registers = registers_.size();
    return std::move(kernel_);
  }

 private:
  void parse_statement(std::string_view statement) {
    if (statement.empty()) return;
    try {
      if (statement.ends_with(':'))
        labels_[trim(statement, ":")] = kernel_.code.size();
      else if (statement.starts_with('.'))
        parse_directive(statement);
      else
        parse_instruction(statement);
    } catch (const std::exception& error) {
      base::fail<SystemError>("cannot interpret `{}`: {}; extend tests/gpu/ptx", statement, error.what());
    }
  }

  void parse_directive(std::string_view text) {
    const std::string_view name = pop_until(text, " \t");
    if (name == ".maxntid") {
      kernel_.max_threads = static_cast<unsigned>(parse_literal(pop_until(text, ",")));
    } else if (name == ".param") {
      if (kernel_.parameter_bytes > 0) throw SystemError("a kernel may have only one parameter");
      declare_array(text, kernel_.parameter_bytes);
    } else if (name == ".shared") {
      declare_array(text, kernel_.shared_bytes);
    } else if (name != ".reg" && name != ".pragma" && name != ".minnctapersm") {
      throw SystemError("the directive is not implemented");
    }
  }

  /// Appends a variable such as `.align 4 .b8 name[8192]` to a state space that has `space_bytes` so far.
  void declare_array(std::string_view text, std::size_t& space_bytes) {
    const bool is_aligned = pop_until(text, " ") == ".align";
    const std::string_view alignment_text = pop_until(text, " ");
    if (!is_aligned || pop_until(text, " ") != ".b8") throw SystemError("only byte arrays are implemented");
    const std::size_t alignment = parse_literal(alignment_text);
    const std::size_t address = (space_bytes + alignment - 1) / alignment * alignment;
    variables_[pop_until(text, "[")] = address;
    space_bytes = address + parse_literal(pop_until(text, "]"));
  }

  /// Parses `[@[!]guard] mnemonic [operand, …]`.
  void parse_instruction(std::string_view text) {
    Instruction instruction{.text = std::string(text)};
    if (text.starts_with('@')) {
      instruction.has_guard = true;
      instruction.guard_value = !text.starts_with("@!");
      instruction.guard = parse_operand(trim(pop_until(text, " \t"), "@!"));
    }
    Mnemonic mnemonic(pop_until(text, " \t"));
    if (mnemonic.name() == "bra") {
      branches_.emplace_back(kernel_.code.size(), text);
    } else {
      if (!text.empty() && mnemonic.name() != "st" && mnemonic.name() != "bar")
        parse_operands(text, instruction.destinations, instruction.offset);
      while (!text.empty()) parse_operands(text, instruction.sources, instruction.offset);
    }
    decode(mnemonic, instruction);
    kernel_.code.push_back(std::move(instruction));
  }

  /// Consumes the text up to the next top-level comma, and appends what it names: one operand, a vector
  /// `{a, b}`, two results `a|p`, or the base of an address `[a+offset]`.
  void parse_operands(std::string_view& text, std::vector<Operand>& operands, std::int64_t& offset) {
    const bool is_vector = text.starts_with('{');
    std::string_view group = pop_until(text, is_vector ? "}" : ",");
    if (is_vector) pop_until(text, ",");
    if (group.starts_with('[')) {
      group = trim(group, "[]");
      operands.push_back(parse_operand(pop_until(group, "+")));
      offset = group.empty() ? 0 : static_cast<std::int64_t>(parse_literal(group));
      return;
    }
    for (group = trim(group, "{"); !group.empty();) operands.push_back(parse_operand(pop_until(group, ",|")));
  }

  Operand parse_operand(std::string_view text) {
    if (const auto variable = variables_.find(text); variable != variables_.end())
      return constant(variable->second);
    if (text.starts_with('-') || std::isdigit(text.at(0)) != 0) return constant(parse_literal(text));
    // nvcc's own registers have names such as %rd12, and the temporary ones are called %temp or tmp.
    const bool is_register = (text.starts_with('%') && std::isdigit(text.back()) != 0) || text == "%temp" ||
                             text == "tmp" || registers_.contains(text);
    if (!is_register) base::fail<SystemError>("the operand {} is not implemented", text);
    return {registers_.try_emplace(text, static_cast<std::uint32_t>(registers_.size())).first->second};
  }

  Operand constant(std::uint64_t value) {
    const auto [entry, is_new] = constants_.try_emplace(value, static_cast<std::uint32_t>(constants_.size()));
    if (is_new) kernel_.constants.emplace_back().fill(value);
    return {.index = entry->second, .is_constant = true};
  }

  Kernel kernel_;
  std::map<std::string_view, std::uint32_t> registers_{
      {"%tid.x", thread_index}, {"%ntid.x", block_size}, {"%ctaid.x", block_index}, {"%nctaid.x", grid_size}};
  std::map<std::uint64_t, std::uint32_t> constants_;     ///< indices by value
  std::map<std::string_view, std::uint64_t> variables_;  ///< addresses by name
  std::map<std::string_view, std::size_t> labels_;
  std::vector<std::pair<std::size_t, std::string_view>> branches_;  ///< instructions and their labels
};

}  // namespace

std::map<std::string, std::string> split_into_kernels(std::string_view module) {
  constexpr std::string_view keyword = ".entry ";
  std::map<std::string, std::string> kernels;
  for (std::size_t start = module.find(keyword); start != npos; start = module.find(keyword)) {
    module.remove_prefix(start + keyword.size());
    const std::string name(pop_until(module, "("));
    // Only the brace that closes a kernel is not indented.
    kernels[name] = module.substr(0, module.find("\n}"));
  }
  return kernels;
}

Kernel parse_kernel(std::string_view source) {
  return Parser().parse(source);
}

}  // namespace tutti::ptx
