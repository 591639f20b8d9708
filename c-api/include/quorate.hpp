// A thin C++17 layer over quorate.h, which documents the behaviour. It owns the handles, throws
// quorate::Error, and turns your callbacks' exceptions into errors. Each class converts to its C
// handle, so you can pass it to any C function: `check(quorate_remove_member(queue, 3, 0))`.

#ifndef QUORATE_HPP
#define QUORATE_HPP

#include <chrono>
#include <cstdlib>
#include <cxxabi.h>
#include <functional>
#include <memory>
#include <optional>
#include <stdexcept>
#include <string>
#include <string_view>
#include <typeinfo>
#include <vector>

#include "quorate.h"

namespace quorate {

using Context = quorate_context;
using Position = quorate_position;
using SessionInfo = quorate_session_info;

struct Error : std::runtime_error {
    Error(quorate_code error_code, const char *text) : runtime_error(text), code(error_code) {}
    quorate_code code;
};

inline void check(quorate_code code) {
    if (code != QUORATE_OK) throw Error(code, quorate_last_error());
}

// C would end the text at a NUL, so that two different names could become the same.
inline const char *c_string(const std::string &text) {
    if (text.find('\0') != text.npos) throw Error(QUORATE_INVALID, "the text contains a NUL byte");
    return text.c_str();
}

// Returns a completion's reply, which is valid until the next poll, or throws its error.
inline std::string_view reply(const quorate_completion &completion) {
    if (completion.code != QUORATE_OK) throw Error(completion.code, completion.error);
    return {static_cast<const char *>(completion.reply), completion.reply_size};
}

inline void write(quorate_writer *out, std::string_view bytes) {
    check(quorate_write(out, bytes.data(), bytes.size()));
}

// Reads `size` bytes, or fewer at the end of the checkpoint.
inline std::string read(quorate_reader *input, size_t size) {
    std::string bytes(size, '\0');
    check(quorate_read(input, bytes.data(), bytes.size(), &size));
    bytes.resize(size);
    return bytes;
}

// See quorate_emit(). Like the next two, this throws in `query`, and for a string that is not
// UTF-8 or has a NUL. So check any text from a command before you make it a topic or a name.
inline void emit_event(const Context &context, const std::string &topic, std::string_view payload) {
    check(quorate_emit(&context, c_string(topic), payload.data(), payload.size()));
}

inline void keep_session(const Context &context, const std::string &name,
                         std::chrono::milliseconds ttl) {
    check(quorate_keep_session(&context, c_string(name), ttl.count() < 0 ? 0 : ttl.count()));
}

inline void end_session(const Context &context, const std::string &name) {
    check(quorate_end_session(&context, c_string(name)));
}

// The session that has sent the command, or nullptr.
inline const SessionInfo *command_session(const Context &context) {
    return quorate_command_session(&context);
}

// Who is calling, or nullptr. See quorate_principal().
inline const char *principal(const Context &context) { return quorate_principal(&context); }

inline uint64_t time_ns(const Context &context) { return quorate_time_ns(&context); }

inline std::string format_position(Position position) {
    char text[QUORATE_POSITION_TEXT_SIZE];
    check(quorate_position_format(position, text, sizeof text));
    return text;
}

inline Position parse_position(const std::string &text) {
    Position position;
    check(quorate_position_parse(c_string(text), &position));
    return position;
}

// The base class of InMemory and OnDisk. See quorate_machine for what each method must do. An
// exception fails the callback, so `apply` must not throw because of an invalid command.
class StateMachine {
public:
    virtual ~StateMachine() = default;
    virtual std::string apply(const Context &, std::string_view command) = 0;
    virtual std::string query(const Context &, std::string_view query) const = 0;
    // By default the application is known by the name of your class, if RTTI is enabled.
    virtual const char *application_name() const noexcept { return nullptr; }
    virtual uint32_t oldest_version() const noexcept { return 1; }
    virtual uint32_t newest_version() const noexcept { return 1; }
    virtual uint64_t next_deadline_ms() const noexcept { return 0; }
    virtual void advance(const Context &) {}
    virtual void set_time_back(uint64_t /*by_ms*/) {}
    virtual void enter_new_cluster(const Context &) {}
    virtual void session_opened(const Context &, const SessionInfo &) {}
    virtual void session_ended(const Context &, const SessionInfo &, quorate_ended /*why*/) {}
    // Runs concurrently with all other methods, and `principal` may be nullptr. An exception
    // refuses too. See quorate_machine's `check_subscription`.
    virtual bool allows_subscription(const char * /*principal*/, std::string_view /*topic*/) const {
        return true;
    }
};

class InMemory : public StateMachine {
public:
    using Save = std::function<void(quorate_writer *out, uint32_t version)>;
    // Returns a function that saves the current state. Commands wait for `freeze`, but not for
    // that function, so it must own a copy of everything that it reads.
    virtual Save freeze() const = 0;
    virtual void restore(quorate_reader *input, uint32_t version) = 0;
    // A nonzero number promises that `save` writes equal bytes for equal states. Read
    // quorate_machine's comment on this field first.
    virtual uint32_t checkpoint_format() const { return 0; }
};

class OnDisk : public StateMachine {
public:
    virtual std::string scratch_directory() const = 0;
    virtual void commit(std::string_view position) = 0;
    virtual std::string position() = 0;
    using Snapshot = std::function<void(const char *directory)>;
    // Returns a function that creates `directory` with a copy of the last commit. Commands wait
    // for `freeze`, but not for that function, which is destroyed after the directory is deleted.
    virtual Snapshot freeze() = 0;
    virtual void install(const char *directory) = 0;
    // Leave this empty only if `commit` is durable. It has no default, because forgetting it
    // would lose data.
    virtual void sync() = 0;
};

namespace detail {

template <class T, auto release> class Handle {
public:
    operator T *() const { return handle_.get(); }

protected:
    template <class Create, class... Arguments> void create(Create function, Arguments... with) {
        T *created = nullptr;
        check(function(with..., &created));
        handle_.reset(created);
    }

private:
    struct Release {
        void operator()(T *handle) const { release(handle); }
    };
    std::unique_ptr<T, Release> handle_;
};

template <class Machine, class Body> int guard(void *state, Body body) noexcept {
    try {
        body(*static_cast<Machine *>(state));
        return 0;
    } catch (const std::exception &error) {
        return quorate_fail(error.what());
    } catch (...) {
        return quorate_fail("unknown exception");
    }
}

template <class Machine, auto method, class... Arguments> int call(void *state, Arguments... with) {
    return guard<Machine>(state, [&](Machine &machine) { (machine.*method)(with...); });
}

template <class Function, class... Arguments> int run(void *function, Arguments... with) {
    return guard<Function>(function, [&](Function &it) { it(with...); });
}

template <class Machine, auto method> int notify(void *state, const Context *at) {
    return call<Machine, method>(state, *at);
}

template <class Machine, auto method>
int execute(void *state, const Context *at, const void *data, size_t size, quorate_writer *out) {
    return guard<Machine>(state, [&](Machine &machine) {
        quorate::write(out, (machine.*method)(*at, {static_cast<const char *>(data), size}));
    });
}

// A table, and the string that it points to.
struct Table : quorate_machine {
    std::unique_ptr<char, void (*)(void *)> demangled{nullptr, std::free};
};

template <class Machine> Table table(Machine &machine) {
    Table table{};
#ifdef __cpp_rtti
    table.demangled.reset(abi::__cxa_demangle(typeid(machine).name(), nullptr, nullptr, nullptr));
#endif
    table.type_name = table.demangled.get();
    table.application_name = machine.application_name();
    table.size = sizeof(quorate_machine);
    table.state = &machine;
    using Frozen = decltype(machine.freeze());
    table.freeze = [](void *state, void **frozen) {
        return guard<Machine>(state, [&](Machine &it) { *frozen = new Frozen(it.freeze()); });
    };
    table.release = [](void *frozen) { delete static_cast<Frozen *>(frozen); };
    table.oldest_version = machine.oldest_version();
    table.newest_version = machine.newest_version();
    table.apply = execute<Machine, &Machine::apply>;
    table.query = execute<Machine, &Machine::query>;
    table.next_deadline_ms = [](void *it) { return static_cast<Machine *>(it)->next_deadline_ms(); };
    table.advance = notify<Machine, &Machine::advance>;
    table.set_time_back = call<Machine, &Machine::set_time_back>;
    table.enter_new_cluster = notify<Machine, &Machine::enter_new_cluster>;
    table.session_opened = [](void *state, const Context *at, const SessionInfo *session) {
        return call<Machine, &Machine::session_opened>(state, *at, *session);
    };
    table.session_ended = [](void *state, const Context *at, const SessionInfo *session,
                             quorate_ended why) {
        return call<Machine, &Machine::session_ended>(state, *at, *session, why);
    };
    table.check_subscription = [](void *state, const char *who, const char *topic) {
        bool allows = false;
        guard<Machine>(state, [&](Machine &it) { allows = it.allows_subscription(who, topic); });
        return allows ? 0 : 1;
    };
    return table;
}

inline Table memory_table(InMemory &machine) {
    auto table = detail::table(machine);
    table.save = run<InMemory::Save>;
    table.restore = call<InMemory, &InMemory::restore>;
    table.checkpoint_format = machine.checkpoint_format();
    return table;
}

// `scratch` must outlive the table.
inline Table disk_table(OnDisk &machine, const std::string &scratch) {
    auto table = detail::table(machine);
    table.scratch_directory = scratch.c_str();
    table.commit = [](void *state, const void *position, size_t size) {
        std::string_view bytes(static_cast<const char *>(position), size);
        return call<OnDisk, &OnDisk::commit>(state, bytes);
    };
    table.position = [](void *state, quorate_writer *out) {
        return guard<OnDisk>(state, [&](OnDisk &it) { write(out, it.position()); });
    };
    table.snapshot = run<OnDisk::Snapshot>;
    table.install = call<OnDisk, &OnDisk::install>;
    table.sync = call<OnDisk, &OnDisk::sync>;
    return table;
}

} // namespace detail

// See quorate_replay(). With an empty `path`, no backup is written.
inline void replay(InMemory &machine, const std::vector<std::string> &directories,
                   const quorate_target &target = {}, const std::string &path = "") {
    auto table = detail::memory_table(machine);
    std::vector<const char *> paths;
    for (auto &directory : directories) paths.push_back(directory.c_str());
    paths.push_back(nullptr);
    check(quorate_replay(&table, paths.data(), &target, path.empty() ? nullptr : path.c_str()));
}

inline void load_backup(InMemory &machine, const std::string &path) {
    auto table = detail::memory_table(machine);
    check(quorate_load_backup(&table, path.c_str()));
}

inline void backup_storage(OnDisk &machine, const std::string &path) {
    auto scratch = machine.scratch_directory();
    auto table = detail::disk_table(machine, scratch);
    check(quorate_backup_storage(&table, path.c_str()));
}

class Options : public detail::Handle<quorate_options, quorate_options_free> {
public:
    explicit Options(uint16_t id) { create(quorate_options_new, id); }

    // Reads a configuration file. See quorate_options_read().
    static Options from_file(const std::string &path) {
        Options options;
        options.create(quorate_options_read, path.c_str());
        return options;
    }

    Options &add_member(uint16_t id, const std::string &address) {
        check(quorate_options_add_member(*this, id, address.c_str()));
        return *this;
    }

    Options &set(const std::string &name, const std::string &value) {
        check(quorate_options_set(*this, name.c_str(), value.c_str()));
        return *this;
    }

private:
    Options() = default;
};

// The state machine must outlive the replica, so declare it first.
class Replica : public detail::Handle<quorate_replica, quorate_stop> {
public:
    Replica(const quorate_options *options, InMemory &machine) {
        auto table = detail::memory_table(machine);
        create(quorate_start, options, &table);
    }

    Replica(const quorate_options *options, OnDisk &machine) {
        auto scratch = machine.scratch_directory();
        auto table = detail::disk_table(machine, scratch);
        create(quorate_start, options, &table);
    }

    std::string status() const {
        char *text = nullptr;
        check(quorate_status(*this, &text));
        return std::unique_ptr<char, void (*)(char *)>(text, quorate_string_free).get();
    }

    void report_problem(const std::string &kind, int severity, const std::string &message) {
        check(quorate_report_problem(*this, kind.c_str(), severity, message.c_str()));
    }

    void clear_problem(const std::string &kind) {
        check(quorate_clear_problem(*this, kind.c_str()));
    }
};

class ClientOptions : public detail::Handle<quorate_client_options, quorate_client_options_free> {
public:
    // `addresses` looks like "host:port,host:port".
    explicit ClientOptions(const std::string &addresses) {
        create(quorate_client_options_new, addresses.c_str());
    }

    // Reads a configuration file. See quorate_client_options_read().
    static ClientOptions from_file(const std::string &path) {
        ClientOptions options;
        options.create(quorate_client_options_read, path.c_str());
        return options;
    }

    ClientOptions &set(const std::string &name, const std::string &value) {
        check(quorate_client_options_set(*this, name.c_str(), value.c_str()));
        return *this;
    }

private:
    ClientOptions() = default;
};

class Queue : public detail::Handle<quorate_queue, quorate_queue_free> {
public:
    explicit Queue(const quorate_replica *replica) { create(quorate_queue_new, replica); }
    explicit Queue(const quorate_client *client) { create(quorate_client_queue_new, client); }

    void propose(std::string_view command, uint64_t user_data = 0) {
        check(quorate_propose(*this, command.data(), command.size(), user_data));
    }

    void query(std::string_view text, uint64_t user_data = 0) {
        check(quorate_query(*this, text.data(), text.size(), user_data));
    }

    void query_at_least(uint64_t slot, std::string_view text, uint64_t user_data = 0) {
        check(quorate_query_at_least(*this, slot, text.data(), text.size(), user_data));
    }

    void query_stale(std::string_view text, uint64_t user_data = 0) {
        check(quorate_query_stale(*this, text.data(), text.size(), user_data));
    }

    // Returns a completion, if there is one within `timeout_ms`. See quorate_poll().
    std::optional<quorate_completion> poll(int timeout_ms = 0) {
        quorate_completion completion;
        size_t count;
        check(quorate_poll(*this, &completion, 1, timeout_ms, &count));
        return count ? std::optional(completion) : std::nullopt;
    }

    // Blocks until any request completes.
    quorate_completion wait() { return *poll(-1); }

    int fd() const {
        int descriptor;
        check(quorate_queue_fd(*this, &descriptor));
        return descriptor;
    }
};

class Client : public detail::Handle<quorate_client, quorate_client_free> {
public:
    explicit Client(const quorate_client_options *options) { create(quorate_connect, options); }
    explicit Client(const quorate_replica *replica) { create(quorate_connect_local, replica); }

    // The client of one shard. See quorate_client_shard().
    Client(const quorate_client *hosts, uint16_t shard) { create(quorate_client_shard, hosts, shard); }

    bool is_connected() const { return quorate_client_is_connected(*this); }

    // See quorate_client_last_error().
    std::optional<Error> last_error() const {
        quorate_code code = quorate_client_last_error(*this);
        if (code == QUORATE_OK) return std::nullopt;
        return Error(code, quorate_last_error());
    }

    // Blocks until the client is closed. See quorate_client_close().
    void close() {
        Queue queue(*this);
        check(quorate_client_close(queue, 0));
        reply(queue.wait());
    }
};

class Session : public detail::Handle<quorate_session, quorate_session_free> {
public:
    // Starts to open the session. Don't use it before `user_data` has completed on `queue`.
    Session(const quorate_queue *queue, const std::string &name, std::chrono::milliseconds ttl,
            uint64_t user_data) {
        open(queue, name, ttl, user_data);
    }

    // Blocks until the session is open.
    Session(const quorate_client *client, const std::string &name, std::chrono::milliseconds ttl) {
        Queue queue(client);
        open(queue, name, ttl, 0);
        reply(queue.wait());
    }

    uint64_t id() const { return quorate_session_id(*this); }
    uint64_t slot() const { return quorate_session_slot(*this); }
    bool has_room() const { return quorate_session_has_room(*this); }

    // See quorate_session_certain_for_ms().
    std::chrono::milliseconds certain_for() const {
        return std::chrono::milliseconds(quorate_session_certain_for_ms(*this));
    }

    void propose(const quorate_queue *queue, std::string_view command, uint64_t user_data = 0) {
        check(quorate_session_propose(queue, *this, command.data(), command.size(), user_data));
    }

    void await_room(const quorate_queue *queue, uint64_t user_data = 0) {
        check(quorate_session_await_room(queue, *this, user_data));
    }

    void await_doubt(const quorate_queue *queue, uint64_t user_data = 0) {
        check(quorate_session_await_doubt(queue, *this, user_data));
    }

    void await_end(const quorate_queue *queue, uint64_t user_data = 0) {
        check(quorate_session_await_end(queue, *this, user_data));
    }

    void close(const quorate_queue *queue, uint64_t user_data = 0) {
        check(quorate_session_close(queue, *this, user_data));
    }

private:
    void open(const quorate_queue *queue, const std::string &name, std::chrono::milliseconds ttl,
              uint64_t user_data) {
        uint64_t ttl_ms = ttl.count() < 0 ? 0 : ttl.count();
        create(quorate_session_open, queue, c_string(name), ttl_ms, user_data);
    }
};

class Feed : public detail::Handle<quorate_feed, quorate_feed_free> {
public:
    struct Event {
        Position position;
        // Valid until the next poll.
        std::string_view payload;
    };

    // `Position{}` is before the first event.
    Feed(const quorate_queue *queue, const std::string &topic, Position after) {
        create(quorate_subscribe, queue, c_string(topic), after);
    }

    // Returns the next event, if there is one within `timeout_ms`. See quorate_feed_poll().
    std::optional<Event> poll(int timeout_ms = 0) {
        quorate_feed_event event;
        size_t count;
        check(quorate_feed_poll(*this, &event, 1, timeout_ms, &count));
        if (count == 0) return std::nullopt;
        return Event{event.position, {static_cast<const char *>(event.payload), event.size}};
    }

    // Blocks until the next event arrives.
    Event wait() { return *poll(-1); }

    int fd() const {
        int descriptor;
        check(quorate_feed_fd(*this, &descriptor));
        return descriptor;
    }

    Position position() const {
        Position last;
        check(quorate_feed_position(*this, &last));
        return last;
    }

    Position resume_position() const {
        Position resume;
        check(quorate_feed_resume_position(*this, &resume));
        return resume;
    }
};

} // namespace quorate

#endif // QUORATE_HPP
