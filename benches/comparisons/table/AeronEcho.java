// An echo service on Aeron Cluster: one member, or one client. aeron.py starts it.
//
//   AeronEcho member ID PORTS BUFFER_DIRECTORY LOG_DIRECTORY SYNC_LEVEL
//   AeronEcho client ID PORTS BUFFER_DIRECTORY
//
// PORTS lists six loopback ports for each of the three members, and one for the client.
//
// A member has four agents: the media driver, the archive, the consensus module and the service.
// The input line `THREADS IDLING` selects whether they run on `one` thread or on `four`, and how
// they idle. The answer is the member's role. The client's input is `IDLING IN_FLIGHT BYTES
// MILLISECONDS`, and its answer is the number of replies and the seconds that they took.

import io.aeron.ExclusivePublication;
import io.aeron.Image;
import io.aeron.Publication;
import io.aeron.archive.Archive;
import io.aeron.archive.ArchiveThreadingMode;
import io.aeron.archive.client.AeronArchive;
import io.aeron.cluster.ConsensusModule;
import io.aeron.cluster.client.AeronCluster;
import io.aeron.cluster.codecs.CloseReason;
import io.aeron.cluster.service.ClientSession;
import io.aeron.cluster.service.Cluster;
import io.aeron.cluster.service.ClusteredService;
import io.aeron.cluster.service.ClusteredServiceContainer;
import io.aeron.driver.MediaDriver;
import io.aeron.driver.ThreadingMode;
import io.aeron.logbuffer.Header;
import java.io.BufferedReader;
import java.io.File;
import java.io.InputStreamReader;
import java.nio.ByteBuffer;
import java.util.ArrayList;
import java.util.List;
import java.util.concurrent.TimeUnit;
import java.util.concurrent.locks.LockSupport;
import org.agrona.DirectBuffer;
import org.agrona.concurrent.AgentInvoker;
import org.agrona.concurrent.BackoffIdleStrategy;
import org.agrona.concurrent.IdleStrategy;
import org.agrona.concurrent.NoOpLock;
import org.agrona.concurrent.UnsafeBuffer;

public class AeronEcho {
    // The largest datagrams that loopback carries. The default size is meant for Ethernet.
    static final String DATA_CHANNEL = "aeron:udp?mtu=63k";
    static final String ANY_PORT = "aeron:udp?endpoint=127.0.0.1:0";
    static final String LOCAL_CHANNEL = "aeron:ipc?term-length=64k";
    static final int MEMBERS = 3, PORTS_PER_MEMBER = 6;
    static final int INGRESS_PORT = 0, ARCHIVE_PORT = 4, LOG_CONTROL_PORT = 5;
    static final long TIMEOUT_NS = TimeUnit.SECONDS.toNanos(60);
    static final BufferedReader INPUT = new BufferedReader(new InputStreamReader(System.in));

    // BACKOFF is Aeron's default. PARK leaves the cores to the other side of the comparison.
    enum Idling { YIELD, BACKOFF, PARK }

    static volatile Idling idling = Idling.BACKOFF;
    static volatile Cluster.Role role = Cluster.Role.FOLLOWER;
    static String[] ports;
    static long answered;

    static class Idle implements IdleStrategy {
        final IdleStrategy backoff = new BackoffIdleStrategy();

        public void idle(int work) {
            if (work > 0) {
                reset();
            } else if (idling == Idling.YIELD) {
                Thread.yield();
            } else if (idling == Idling.BACKOFF) {
                backoff.idle();
            } else {
                LockSupport.parkNanos(TimeUnit.MILLISECONDS.toNanos(40));
            }
        }

        public void idle() { idle(0); }

        public void reset() { backoff.reset(); }
    }

    // Runs agents on a thread each, or on the service's thread whenever that calls `idle`.
    static class Agents extends Idle {
        final List<AgentInvoker> agents = new ArrayList<>();
        final List<Thread> threads = new ArrayList<>();
        volatile boolean haveThreads = true;
        volatile boolean areMerged;

        void add(AgentInvoker agent) {
            agents.add(agent);
            startThread(agent);
        }

        void startThread(AgentInvoker agent) {
            Thread thread = new Thread(() -> {
                if (!agent.isStarted()) agent.start();
                for (Idle idle = new Idle(); haveThreads; ) idle.idle(agent.invoke());
            });
            thread.start();
            threads.add(thread);
        }

        void merge() throws InterruptedException {
            haveThreads = false;
            for (Thread thread : threads) {
                LockSupport.unpark(thread);
                thread.join();
            }
            threads.clear();
            areMerged = true;
        }

        synchronized void separate() {
            if (!areMerged) return;
            areMerged = false;
            haveThreads = true;
            agents.forEach(this::startThread);
        }

        synchronized int invokeMerged() {
            if (!areMerged) return 0;
            int work = 0;
            for (int i = 0; i < agents.size(); i++) work += agents.get(i).invoke();
            // The driver runs again, so that what the others have just written is sent at once.
            return work + agents.get(0).invoke();
        }

        public void idle(int work) { super.idle(areMerged ? work + invokeMerged() : work); }
    }

    static class Service implements ClusteredService {
        Cluster cluster;

        public void onStart(Cluster cluster, Image snapshot) { this.cluster = cluster; }

        public void onSessionMessage(ClientSession session, long time, DirectBuffer buffer,
                                     int offset, int length, Header header) {
            long result;
            while ((result = session.offer(buffer, offset, length)) < 0
                    && result != Publication.NOT_CONNECTED) {
                cluster.idleStrategy().idle();
            }
        }

        public void onRoleChange(Cluster.Role newRole) { role = newRole; }

        public void onSessionOpen(ClientSession session, long time) {}

        public void onSessionClose(ClientSession session, long time, CloseReason reason) {}

        public void onTimerEvent(long id, long time) {}

        public void onTakeSnapshot(ExclusivePublication publication) {}

        public void onTerminate(Cluster cluster) {}
    }

    static String address(int member, int port) {
        return "127.0.0.1:" + ports[member * PORTS_PER_MEMBER + port];
    }

    static String members() {
        StringBuilder text = new StringBuilder();
        for (int member = 0; member < MEMBERS; member++) {
            text.append(member);
            for (int port = 0; port <= ARCHIVE_PORT; port++) {
                text.append("," + address(member, port));
            }
            text.append("|");
        }
        return text.toString();
    }

    static void runMember(Agents agents, String buffers, int id, File home, int syncLevel)
            throws Exception {
        Archive archive = Archive.launch(new Archive.Context()
            .aeronDirectoryName(buffers)
            .archiveDir(new File(home, "archive"))
            .controlChannel("aeron:udp?term-length=64k|endpoint=" + address(id, ARCHIVE_PORT))
            .localControlChannel(LOCAL_CHANNEL)
            .replicationChannel(ANY_PORT)
            .archiveClientContext(new AeronArchive.Context().controlResponseChannel(ANY_PORT))
            .recordingEventsEnabled(false)
            .fileSyncLevel(syncLevel)
            .catalogFileSyncLevel(syncLevel)
            .threadingMode(ArchiveThreadingMode.INVOKER));
        agents.add(archive.invoker());

        AeronArchive.Context control = new AeronArchive.Context()
            .aeronDirectoryName(buffers)
            .lock(NoOpLock.INSTANCE)
            .controlRequestChannel(LOCAL_CHANNEL)
            .controlResponseChannel(LOCAL_CHANNEL)
            .controlRequestStreamId(archive.context().localControlStreamId());
        ClusteredServiceContainer.launch(new ClusteredServiceContainer.Context()
            .aeronDirectoryName(buffers)
            .clusterDir(new File(home, "cluster"))
            .archiveContext(control.clone())
            .clusteredService(new Service())
            .idleStrategySupplier(() -> agents));
        ConsensusModule module = ConsensusModule.launch(new ConsensusModule.Context()
            .aeronDirectoryName(buffers)
            .clusterDir(new File(home, "cluster"))
            .clusterMemberId(id)
            .clusterMembers(members())
            .archiveContext(control.clone())
            .replicationChannel(ANY_PORT)
            .ingressChannel("aeron:udp")
            .logChannel(DATA_CHANNEL + "|term-length=16m|control-mode=manual|control="
                + address(id, LOG_CONTROL_PORT))
            .fileSyncLevel(syncLevel)
            // The client sends nothing while the other side is measured.
            .sessionTimeoutNs(TimeUnit.HOURS.toNanos(1))
            .useAgentInvoker(true));
        agents.add(module.conductorAgentInvoker());

        for (String line; (line = INPUT.readLine()) != null; ) {
            String[] words = line.split(" ");
            idling = Idling.valueOf(words[1]);
            if (words[0].equals("one")) {
                agents.merge();
            } else {
                agents.separate();
            }
            System.out.println(role);
        }
    }

    static void runClient(Agents agents, String buffers, AgentInvoker driver) throws Exception {
        List<String> ingress = new ArrayList<>();
        for (int id = 0; id < MEMBERS; id++) ingress.add(id + "=" + address(id, INGRESS_PORT));
        AeronCluster cluster = AeronCluster.connect(new AeronCluster.Context()
            .aeronDirectoryName(buffers)
            .isIngressExclusive(true)
            .messageTimeoutNs(TIMEOUT_NS)
            .ingressChannel(DATA_CHANNEL)
            .ingressEndpoints(String.join(",", ingress))
            .egressChannel(DATA_CHANNEL + "|endpoint=" + address(MEMBERS, 0))
            .egressListener((session, time, buffer, offset, length, header) -> answered++));
        // From here on, this thread runs the driver.
        agents.merge();

        while (true) {
            while (!INPUT.ready()) {
                driver.invoke();
                cluster.pollEgress();
                Thread.sleep(20);
            }
            String[] words = INPUT.readLine().split(" ");
            idling = Idling.valueOf(words[0]);
            runLoad(cluster, driver, Integer.parseInt(words[1]), Integer.parseInt(words[2]),
                Long.parseLong(words[3]));
        }
    }

    static void runLoad(AeronCluster cluster, AgentInvoker driver, int inFlight, int size,
                        long ms) {
        UnsafeBuffer message = new UnsafeBuffer(ByteBuffer.allocateDirect(size));
        Idle idle = new Idle();
        long start = System.nanoTime(), end = start + TimeUnit.MILLISECONDS.toNanos(ms), sent = 0;
        answered = 0;
        while (true) {
            long now = System.nanoTime();
            boolean isSending = now < end || sent == 0;
            if (!isSending && answered == sent) break;
            if (now > end + TIMEOUT_NS) throw new IllegalStateException("a reply is missing");

            int work = 0;
            while (isSending && sent - answered < inFlight && cluster.offer(message, 0, size) > 0) {
                sent++;
                work++;
            }
            work += driver.invoke();
            while (cluster.pollEgress() > 0) work++;
            idle.idle(work);
        }
        System.out.println(answered + " " + (System.nanoTime() - start) / 1e9);
    }

    public static void main(String[] arguments) throws Exception {
        // The agents' threads would keep a failed process alive.
        Thread.setDefaultUncaughtExceptionHandler((thread, error) -> {
            error.printStackTrace();
            Runtime.getRuntime().halt(1);
        });
        int id = Integer.parseInt(arguments[1]);
        ports = arguments[2].split(",");
        String buffers = arguments[3] + "/driver" + id;
        AgentInvoker driver = MediaDriver.launch(new MediaDriver.Context()
            .aeronDirectoryName(buffers)
            .threadingMode(ThreadingMode.INVOKER)).sharedAgentInvoker();
        Agents agents = new Agents();
        agents.add(driver);

        if (arguments[0].equals("client")) {
            runClient(agents, buffers, driver);
        } else {
            File home = new File(arguments[4], "member" + id);
            runMember(agents, buffers, id, home, Integer.parseInt(arguments[5]));
        }
        Runtime.getRuntime().halt(0);
    }
}
