// Makes Luau print numbers as Lua 5.1 does, with 14 significant digits instead of up to 17.
//
// Luau converts a number to a string in one function, whether for `..`, `tostring`, `table.concat`
// or an argument of a string function. It has no setting for the format, so we define that function
// here, and the linker then leaves out Luau's `lnumprint.cpp`. If a new Luau renames the function,
// the test `numbers_become_text_as_in_valkey` fails.

#include <charconv>
#include <cmath>
#include <cstdio>

// The size of the callers' buffers (`LUAI_MAXNUM2STR`). The longest result has 21 characters.
constexpr int BUFFER_BYTES = 48;

// Returns the end of the text.
char* luai_num2str(char* buffer, double number) {
    // Integers are common, and much faster to print. -0 keeps its sign.
    if (std::fabs(number) < 1e14 && number != 0 && number == static_cast<long long>(number))
        return std::to_chars(buffer, buffer + BUFFER_BYTES, static_cast<long long>(number)).ptr;
    return buffer + std::snprintf(buffer, BUFFER_BYTES, "%.14g", number);
}
