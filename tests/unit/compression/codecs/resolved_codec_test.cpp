#include "codecs/resolved_codec.hpp"

#include <string>

#include "codecs/codec.hpp"
#include "support/catch.hpp"
#include "support/codecs.hpp"
#include "support/specs.hpp"

namespace tutti::codecs {

TEST_CASE("the resolved spec of every codec parses, resolves to itself and means the same") {
  for (const std::string& spec : all_codec_specs()) {
    const std::string resolved = resolved_codec(spec);
    INFO(spec << " is " << resolved);
    const CodecDescriptor& codec = find_codec(spec);
    CHECK(values_read_from(resolved, codec.make) == values_read_from(spec, codec.make));
    CHECK(resolved_codec(resolved) == resolved);
    CHECK(resolved_codec(shortest_codec(resolved)) == resolved);
    CHECK(resolved_codec(continued_codec(resolved, codec.name)) == resolved);
    CHECK(continued_codec(resolved, spec) == spec);
    for (const auto& option : values_read_from(spec, codec.make))
      CHECK_THAT(resolved, ContainsSubstring(":" + option.first + "="));
  }
}

TEST_CASE("a codec has one resolved spec for all spellings") {
  for (const char* spec :
       {"topk:density=0.5", "topk:density=0.50:values=fp32", "topk:values=fp32:density=5e-1"})
    CHECK(resolved_codec(spec) == "topk:density=0.5:reuse=0:values=fp32");
  CHECK(shortest_codec("int8:rounding=nearest:block=0128") == "int8:block=128");
  CHECK(resolved_codec("").empty());
  CHECK(resolved_codec("unregistered:b=1.0:a=2") == "unregistered:b=1.0:a=2");
}

TEST_CASE("a resumed codec keeps the options that the user omits") {
  CHECK(continued_codec("topk:density=0.5:values=bf16", "topk:density=0.2") ==
        "topk:density=0.2:values=bf16");
  CHECK(continued_codec("topk:density=0.5", "randomk") == "randomk");
  CHECK(continued_codec("topk:density=0.5", "").empty());
}

TEST_CASE("the options of a program's codec are resolved, but its strings are left alone") {
  register_codec({.name = "with-table", .make = [](OptionParser& options) {
                    options.text("table", "");
                    options.number("limit", 0, 1, 100);  // the default cannot be written out
                    options.real("gain", 2, 0, 10);
                    return make_codec("int8");
                  }});
  CHECK(resolved_codec("with-table") == "with-table:gain=2");
  CHECK(resolved_codec("with-table:table=007:limit=05") == "with-table:gain=2:limit=5:table=007");
  CHECK(continued_codec("with-table:gain=3:limit=5:table=007", "with-table") == "with-table:limit=5:gain=3");
}

}  // namespace tutti::codecs
