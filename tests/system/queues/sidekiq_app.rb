# The Sidekiq 6 application. `processes.py` describes its verbs.
ENV["REDIS_URL"] = "redis://127.0.0.1:#{ENV.fetch("QUEUE_PORT")}/0"
exec("sidekiq", "--require", File.expand_path(__FILE__)) if ARGV == ["work"]

require "sidekiq"
require "sidekiq/api"
require "sidekiq/job_retry"

# Sidekiq 6.4 with redis-rb 4.8 would print a deprecation warning for each job.
Redis.silence_deprecations = true if Redis.respond_to?(:silence_deprecations=)

class Job
  include Sidekiq::Worker

  def perform(argument)
    File.write(ENV.fetch("LEDGER"), "#{jid} #{argument.size}\n", mode: "a")
  end
end

module Verbs
  extend self

  def version = puts(Sidekiq::VERSION)

  def add(*sizes) = sizes.each { |size| puts Job.perform_async("x" * size) }

  def add_delayed = puts(Job.perform_in(1, ""))

  # A failed job goes to the retry set first and ends up in the dead set. We put this one in both.
  def add_failed(jobs)
    puts Job.perform_async("")
    message = Sidekiq.redis { |redis| redis.rpop("queue:default") }
    begin
      Sidekiq::JobRetry.new.global(message, "default") { raise "this job always fails" }
    rescue Sidekiq::JobRetry::Handled
      message = Sidekiq::RetrySet.new.first.value
    end

    # If there are too few jobs to hit the count limit, make them hit the age limit instead.
    age = jobs < Sidekiq::DeadSet.max_jobs ? 2 * Sidekiq::DeadSet.timeout : 0
    Sidekiq.redis { |redis| redis.zadd("dead", Time.now.to_f - age, message) }
  end

  def purge = timed("Queue#clear") { Sidekiq::Queue.new.clear }

  def clean
    dead = Sidekiq::DeadSet.new
    expected = dead.size < Sidekiq::DeadSet.max_jobs ? 1 : Sidekiq::DeadSet.max_jobs - 1
    message = Sidekiq.dump_json("class" => "Job", "args" => [""], "jid" => "last")
    timed("DeadSet#kill trimmed to #{expected} in") { dead.kill(message) }
    abort "the dead set has #{dead.size} jobs, not #{expected}" if dead.size != expected

    timed("and both sets' clear") { [dead, Sidekiq::RetrySet.new].each(&:clear) }
  end

  def timed(name)
    start = Time.now
    yield
    puts format("%s %.1f s", name, Time.now - start)
  end
end

if $PROGRAM_NAME == __FILE__
  Sidekiq.logger = Sidekiq::Logger.new($stderr)
  Verbs.public_send(ARGV[0], *ARGV.drop(1).map(&:to_i))
end
