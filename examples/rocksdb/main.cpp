// One replica of a RocksDB database, with a shell on standard input.

#include <iostream>

#include "store.hpp"

static const char HELP[] = "commands: ready, put KEY VALUE, append KEY VALUE, prepend KEY VALUE, "
                           "delete KEY, get KEY, status";

static std::string execute(quorate::Replica &replica, quorate::Queue &queue, std::string line) {
    std::string_view rest = line;
    auto verb = take_word(rest);
    if (verb == "status") return replica.status();
    if (verb == "put" || verb == "append" || verb == "prepend" || verb == "delete")
        queue.propose(line);
    else if (verb == "get") queue.query(rest);
    else if (verb == "ready") quorate::check(quorate_ready(queue, 0));
    else return HELP;
    auto reply = quorate::reply(queue.wait());
    return std::string(reply.empty() && verb != "get" ? "ok" : reply);
}

int main(int argc, char **argv) try {
    if (argc < 2) {
        std::cerr << "usage: kv DIRECTORY [OPTION=VALUE ...]\n";
        return 2;
    }
    auto log = [](void *, int, const char *line) { std::fprintf(stderr, "quorate: %s\n", line); };
    quorate::check(quorate_set_logger(QUORATE_LOG_WARNING, log, nullptr));

    std::string home = argv[1];
    auto options = quorate::Options::from_file(home + "/replica.toml");
    options.set("readmit", "true");
    for (int i = 2; i < argc; i++) {
        std::string_view value = argv[i];
        std::string name(take_word(value, '='));
        options.set(name, std::string(value));
    }

    Store store(home);
    quorate::Replica replica(options, store);
    quorate::Queue queue(replica);

    std::cerr << HELP << '\n';
    for (std::string line; std::getline(std::cin, line);) {
        try {
            std::cout << execute(replica, queue, line) << std::endl;
        } catch (const quorate::Error &error) {
            std::cout << "error: " << error.what() << std::endl;
        }
    }
} catch (const std::exception &error) {
    std::cerr << "error: " << error.what() << '\n';
    return 1;
}
