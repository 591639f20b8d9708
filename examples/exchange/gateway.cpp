// The gateway of src/gateway.rs in C++: one thread that reads orders from standard input, and
// prints their replies and its fills. It encodes the messages of src/messages.rs as postcard does.
//
//     c++ -std=c++17 gateway.cpp $(pkg-config --cflags --libs quorate) -o gateway

#include <err.h>
#include <iostream>
#include <poll.h>
#include <sstream>
#include <unistd.h>

#include <quorate.hpp>

using namespace std::chrono_literals;

// The `user_data` of our requests.
enum : uint64_t { COMMAND, LAST_OF_LINE, ENDED, CLOSED };

// In postcard, every integer and every enum variant is a LEB128 varint.
static std::string encode(std::initializer_list<uint64_t> numbers) {
    std::string bytes;
    for (uint64_t number : numbers) {
        for (; number >= 0x80; number >>= 7) bytes += char(number | 0x80);
        bytes += char(number);
    }
    return bytes;
}

static uint64_t take_number(std::string_view &bytes) {
    uint64_t number = 0;
    for (int shift = 0; shift < 64; shift += 7) {
        uint8_t byte = bytes.at(0);
        bytes.remove_prefix(1);
        number |= uint64_t(byte & 0x7f) << shift;
        if (byte < 0x80) break;
    }
    return number;
}

static uint64_t parse_number(const std::string &word) {
    if (word.empty() || word.find_first_not_of("0123456789") != word.npos) {
        throw std::runtime_error("expected a number: " + word);
    }
    return std::stoull(word);
}

// The commands of one line of input that have not been sent yet.
struct Line {
    uint64_t count = 0;
    bool is_order = false;
    // The fields, apart from an order's reference.
    std::string fields;

    static Line parse(const std::string &text) {
        std::string first, second, price, quantity, lifetime, extra;
        std::istringstream(text) >> first >> second >> price >> quantity >> lifetime >> extra;
        if (first == "cancel" && price.empty()) return {1, false, encode({parse_number(second)})};
        if ((second != "buy" && second != "sell") || !extra.empty() || parse_number(first) == 0) {
            throw std::runtime_error(
                "expected `COUNT buy|sell PRICE QUANTITY LIFETIME` or `cancel ORDER`: " + text);
        }
        auto fields = encode({second == "sell", parse_number(price), parse_number(quantity)});
        if (lifetime == "day") fields += encode({0});
        else if (lifetime == "session") fields += encode({1});
        else if (lifetime == "fok") fields += encode({3});
        else fields += encode({2, parse_number(lifetime)});
        return {parse_number(first), true, fields};
    }
};

static void print_reply(std::string_view reply, bool is_last_of_line) {
    if (take_number(reply) != 0) throw std::runtime_error("the exchange has refused a command");
    // A session leaves no gaps, so the last reply also confirms all earlier commands.
    if (!is_last_of_line) return;
    switch (take_number(reply)) {
    case 0: std::cout << "placed " << take_number(reply) << '\n'; break;
    case 1: std::cout << "cancelled\n"; break;
    case 2: std::cout << "unknown order\n"; break;
    default: std::cout << "not a gateway\n";
    }
}

static void print_fill(quorate::Feed::Event fill) {
    std::cout << "fill " << quorate::format_position(fill.position);
    // The order, the price, the quantity and the time.
    for (int field = 0; field < 4; field++) std::cout << ' ' << take_number(fill.payload);
    std::cout << '\n';
}

// Appends to `input`, and returns false at the end.
static bool read_input(std::string &input) {
    char bytes[4096];
    ssize_t size = read(STDIN_FILENO, bytes, sizeof bytes);
    if (size < 0) err(1, "cannot read the orders");
    input.append(bytes, size);
    if (size == 0 && !input.empty()) input += '\n';
    return size > 0;
}

static void run(const std::string &config, const std::string &number, const char *position) {
    quorate::Client client(quorate::ClientOptions::from_file(config).set("timeout", "60s"));
    quorate::Queue queue(client);
    // This fences an earlier process of the same gateway, even one that is only frozen.
    quorate::Session session(client, "gateway-" + number, 4s);
    std::cout << "session " << session.id() << std::endl;
    session.await_end(queue, ENDED);
    auto after = quorate_position_after(session.slot());
    if (position) after = quorate::parse_position(position);
    quorate::Feed fills(queue, "fills/" + number, after);

    std::string input;
    Line line;
    uint64_t reference = 0;
    for (bool has_input = true, is_closing = false;;) {
        while (auto fill = fills.poll()) print_fill(*fill);
        while (auto done = queue.poll()) {
            auto reply = quorate::reply(*done); // Throws if the request has failed.
            if (done->user_data == CLOSED) return;
            if (done->user_data != ENDED) print_reply(reply, done->user_data == LAST_OF_LINE);
            else if (!is_closing) throw std::runtime_error("the session has ended");
        }
        std::cout.flush();

        // Without room we wait for replies, which make room.
        while (session.has_room() && (line.count > 0 || input.find('\n') != input.npos)) {
            if (line.count == 0) {
                size_t end = input.find('\n');
                line = Line::parse(input.substr(0, end));
                input.erase(0, end + 1);
            }
            // A typed state machine's commands start with 0.
            auto start = line.is_order ? encode({0, 0, reference++}) : encode({0, 1});
            session.propose(queue, start + line.fields, --line.count ? COMMAND : LAST_OF_LINE);
        }
        bool is_idle = line.count == 0 && input.find('\n') == input.npos;
        if (is_idle && !has_input && !is_closing) {
            session.close(queue, CLOSED);
            is_closing = true;
        }

        int orders = is_idle && has_input ? STDIN_FILENO : -1;
        pollfd ready[] = {{orders, POLLIN, 0}, {queue.fd(), POLLIN, 0}, {fills.fd(), POLLIN, 0}};
        if (poll(ready, 3, -1) > 0 && ready[0].revents) has_input = read_input(input);
    }
}

int main(int argc, char **argv) try {
    if (argc != 3 && argc != 4) errx(2, "usage: gateway CONFIG NUMBER [POSITION]");
    run(argv[1], argv[2], argv[3]);
} catch (const std::exception &error) {
    errx(1, "%s", error.what());
}
