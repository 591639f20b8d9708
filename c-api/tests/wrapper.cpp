// Tests quorate.hpp with a state in memory. The RocksDB example covers a state on disk.

#include <cassert>

#include <quorate.hpp>

struct Text : quorate::InMemory {
    std::string text;

    std::string apply(const quorate::Context &, std::string_view more) override {
        return text += more;
    }
    std::string query(const quorate::Context &, std::string_view) const override {
        throw std::runtime_error("injected");
    }
    Save freeze() const override {
        return [text = text](quorate_writer *out, uint32_t) { quorate::write(out, text); };
    }
    void restore(quorate_reader *input, uint32_t) override { text = quorate::read(input, 100); }
};

struct Diary : Text {};

struct Renamed : Text {
    const char *application_name() const noexcept override { return "Text"; }
};

static void only_the_same_application_opens_the_directory() {
    quorate::Options options(1);
    options.add_member(1, "127.0.0.1:0").set("directory", "text");
    try {
        Diary machine;
        quorate::Replica replica(options, machine);
        assert(false);
    } catch (const quorate::Error &error) {
        std::string text = error.what();
        assert(text.find("`Text`") != std::string::npos && text.find("`Diary`") != std::string::npos);
    }
    Renamed machine;
    quorate::Replica replica(options, machine);
}

int main() {
    // The second run restores the checkpoint that the backup has caused.
    for (std::string_view expected : {"a", "aa"}) {
        quorate::Options options(1);
        options.add_member(1, "127.0.0.1:0").set("directory", "text").set("request_timeout", "60s");
        Text machine;
        quorate::Replica replica(options, machine);
        quorate::Queue queue(replica);
        quorate::check(quorate_init(queue, 0));
        quorate::reply(queue.wait());

        queue.query("");
        try {
            quorate::reply(queue.wait());
            assert(false);
        } catch (const quorate::Error &error) {
            assert(error.code == QUORATE_QUERY_FAILED);
            assert(std::string(error.what()).find("injected") != std::string::npos);
        }
        queue.propose("a");
        assert(quorate::reply(queue.wait()) == expected);
        quorate::check(quorate_backup(queue, "text.backup", 0));
        quorate::reply(queue.wait());
    }
    only_the_same_application_opens_the_directory();
}
