import java.io.BufferedReader;
import java.io.IOException;
import java.io.InputStreamReader;
import java.util.ArrayList;
import java.util.Arrays;
import java.util.List;
import java.util.concurrent.ThreadLocalRandom;
import java.util.function.Function;
import java.util.stream.Collectors;
import java.util.stream.IntStream;
import org.redisson.Redisson;
import org.redisson.api.RFencedLock;
import org.redisson.api.RLock;
import org.redisson.api.RedissonClient;
import org.redisson.config.Config;

/** The Java worker: Redisson's RLock and RFencedLock, with one thread per task. See docs/benchmarks.md. */
public class Peers {
    static final BufferedReader INPUT = new BufferedReader(new InputStreamReader(System.in));

    record Hold(long start, long granted, long releasing) {}

    /** A task. It records the duration of each acquire and release together, and each hold. */
    static class Task extends Thread {
        final RLock lock;
        final long deadline;
        final long hold;
        final long away;
        long[] times = new long[1024];
        int count;
        final List<Hold> holds = new ArrayList<>();

        Task(RLock lock, long deadline, long hold, long away) {
            this.lock = lock;
            this.deadline = deadline;
            this.hold = hold;
            this.away = away;
        }

        @Override
        public void run() {
            while (true) {
                long start = System.nanoTime();
                if (start >= deadline) {
                    return;
                }
                acquire(lock);
                long granted = System.nanoTime();
                if (hold > 0) {
                    pause(hold);
                }
                long releasing = System.nanoTime();
                lock.unlock();
                long end = System.nanoTime();
                // A long wait counts even if it ends late.
                if (hold > 0) {
                    holds.add(new Hold(start, granted, releasing));
                }
                if (end > deadline) {
                    return;
                }
                if (count == times.length) {
                    times = Arrays.copyOf(times, 2 * count);
                }
                times[count++] = end - start;
                if (away > 0) {
                    pause(ThreadLocalRandom.current().nextLong(2 * away + 1));
                }
            }
        }
    }

    static void acquire(RLock lock) {
        if (lock instanceof RFencedLock fenced) {
            fenced.lockAndGetToken();
        } else {
            lock.lock();
        }
    }

    public static void main(String[] args) throws Exception {
        Config config = new Config();
        // Redisson renews this ttl in the background.
        config.setLockWatchdogTimeout(number("TTL"));
        config.useSingleServer().setAddress("redis://127.0.0.1:" + number("PORT"));
        RedissonClient client = Redisson.create(config);
        boolean fenced = System.getenv("PEER").equals("redisson-fenced");
        Function<String, RLock> locks = key -> fenced ? client.getFencedLock(key) : client.getLock(key);
        if ("crash".equals(System.getenv("MODE"))) {
            crash(locks);
            return;
        }
        run(locks, number("WARM"), true);
        run(locks, number("SHARED"), false);
        ready();
        List<Task> done = run(locks, number("SECONDS"), false);
        long[] times = done.stream().flatMapToLong(task -> Arrays.stream(task.times, 0, task.count)).sorted().toArray();
        List<Integer> pairs = done.stream().map(task -> task.count).toList();
        String holds = done.stream()
                .flatMap(task -> task.holds.stream())
                .map(hold -> "[" + hold.start + "," + hold.granted + "," + hold.releasing + "]")
                .collect(Collectors.joining(","));
        System.out.printf(
                "{\"pairs\":%s,\"p50_us\":%.1f,\"p99_us\":%.1f,\"holds\":[%s]}%n",
                pairs, at(times, 0.5), at(times, 0.99), holds);
        INPUT.readLine();
        System.exit(0);
    }

    static List<Task> run(Function<String, RLock> locks, long seconds, boolean alone) throws InterruptedException {
        long deadline = System.nanoTime() + seconds * 1_000_000_000L;
        List<Task> tasks = IntStream.range(0, number("TASKS"))
                .mapToObj(n -> alone || number("SHARED") == 0 ? "own " + ProcessHandle.current().pid() + " " + n : "shared")
                .map(key -> new Task(locks.apply(key), deadline, alone ? 0 : number("HOLD"), alone ? 0 : number("AWAY")))
                .toList();
        tasks.forEach(Thread::start);
        for (Task task : tasks) {
            task.join();
        }
        return tasks;
    }

    /** Acquires TASKS locks, prints when each was granted, and holds them until the process is killed. */
    static void crash(Function<String, RLock> locks) throws Exception {
        RLock warm = locks.apply("warm " + ProcessHandle.current().pid());
        acquire(warm);
        warm.unlock();
        ready();
        long[] granted = new long[number("TASKS")];
        List<Thread> threads = IntStream.range(0, granted.length)
                .mapToObj(n -> new Thread(() -> {
                    pause(n * 23L);
                    acquire(locks.apply("crash " + n));
                    granted[n] = System.nanoTime();
                }))
                .toList();
        threads.forEach(Thread::start);
        for (Thread thread : threads) {
            thread.join();
        }
        System.out.println(Arrays.toString(granted));
        INPUT.readLine();
        System.exit(0);
    }

    static void ready() throws IOException {
        System.out.println("\"ready\"");
        INPUT.readLine();
    }

    static double at(long[] times, double share) {
        return times.length == 0 ? 0 : times[(int) (times.length * share)] / 1e3;
    }

    static void pause(long millis) {
        try {
            Thread.sleep(millis);
        } catch (InterruptedException e) {
            throw new IllegalStateException(e);
        }
    }

    static int number(String name) {
        return Integer.parseInt(System.getenv(name));
    }
}
