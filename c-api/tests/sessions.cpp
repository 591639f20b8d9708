// Tests the sessions and feeds of quorate.hpp, with a state on disk and a client of the local
// replica. Run it in an empty directory.

#include <cassert>

#include <quorate.hpp>

using namespace std::literals;

// Reports all calls as events. Its "disk" is a string, which outlives the replica.
struct Reporter : quorate::OnDisk {
    std::string committed;

    std::string apply(const quorate::Context &at, std::string_view command) override {
        assert(quorate::time_ns(at) / 1'000'000 == at.time_ms);
        assert(!quorate::principal(at));
        std::string name = quorate::command_session(at)->name;
        quorate::emit_event(at, "calls", name + " says " + std::string(command));
        if (command == "keep") quorate::keep_session(at, "lease", 60s);
        if (command == "end") quorate::end_session(at, "lease");
        return name;
    }
    std::string query(const quorate::Context &at, std::string_view) const override {
        quorate::emit_event(at, "calls", "a query");
        return "";
    }
    void session_opened(const quorate::Context &at, const quorate::SessionInfo &it) override {
        quorate::emit_event(at, "calls", std::string(it.name) + " opened");
    }
    void session_ended(const quorate::Context &at, const quorate::SessionInfo &it,
                       quorate_ended why) override {
        std::string how = why == QUORATE_ENDED_CLOSED ? " closed" : " revoked";
        quorate::emit_event(at, "calls", it.name + how);
    }
    bool allows_subscription(const char *, std::string_view topic) const override {
        if (topic == "broken") throw std::runtime_error("no rules");
        return topic == "calls";
    }

    std::string scratch_directory() const override { return "scratch"; }
    void commit(std::string_view position) override { committed = position; }
    std::string position() override { return committed; }
    Snapshot freeze() override { throw std::logic_error("a single replica sends no snapshot"); }
    void install(const char *) override { assert(false); }
    void sync() override {}
};

// Returns the position of the third event, as text.
static std::string a_session_is_reported(const quorate::Replica &replica) {
    quorate::Client client(replica);
    quorate::Queue queue(client);
    quorate::Session session(client, "ada", 60s);
    quorate::Feed feed(queue, "calls", quorate_position_after(session.slot()));
    assert(session.id() > 0 && session.has_room());
    assert(client.is_connected() && !client.last_error() && session.certain_for() > 0s);
    for (auto command : {"keep", "end"}) {
        session.propose(queue, command);
        assert(quorate::reply(queue.wait()) == "ada");
    }
    session.close(queue);
    quorate::reply(queue.wait());
    session.await_end(queue);
    assert(queue.wait().value == QUORATE_ENDED_CLOSED);
    session.await_doubt(queue);
    quorate::reply(queue.wait());
    assert(session.certain_for() == 0s);

    for (auto call : {"ada opened", "ada says keep", "lease opened", "ada says end"}) {
        assert(feed.wait().payload == call);
    }
    client.close();
    return quorate::format_position(feed.position());
}

static void a_query_cannot_emit(quorate::Queue &queue) {
    queue.query("");
    auto done = queue.wait();
    assert(done.code == QUORATE_QUERY_FAILED);
    assert(std::string(done.error).find("only works in `apply`") != std::string::npos);
}

static void bad_topics_are_refused(const quorate::Queue &queue) {
    for (auto topic : {"calls\0more"s, std::string(1025, 't')}) {
        try {
            quorate::Feed feed(queue, topic, quorate_position_after(0));
            assert(false);
        } catch (const quorate::Error &error) {
            assert(error.code == QUORATE_INVALID);
        }
    }
}

static void other_topics_are_forbidden(const quorate::Replica &replica) {
    quorate::Queue queue{quorate::Client(replica)};
    for (auto topic : {"private", "broken"}) {
        try {
            quorate::Feed(queue, topic, quorate::Position{}).wait();
            assert(false);
        } catch (const quorate::Error &error) {
            assert(error.code == QUORATE_FORBIDDEN);
        }
    }
}

int main() {
    quorate::Options options(1);
    options.add_member(1, "127.0.0.1:0").set("directory", "log").set("request_timeout", "60s");
    Reporter machine;
    std::string stored;
    {
        quorate::Replica replica(options, machine);
        quorate::Queue queue(replica);
        quorate::check(quorate_init(queue, 0));
        quorate::reply(queue.wait());
        a_query_cannot_emit(queue);
        bad_topics_are_refused(queue);
        other_topics_are_forbidden(replica);
        stored = a_session_is_reported(replica);
    }

    // The events survive a restart.
    quorate::Replica replica(options, machine);
    quorate::Feed feed(quorate::Queue(replica), "calls", quorate::parse_position(stored));
    assert(feed.wait().payload == "lease revoked");
    assert(feed.wait().payload == "ada closed");
    assert(!feed.poll(10));
}
