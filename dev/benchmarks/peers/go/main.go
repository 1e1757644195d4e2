// The Go worker: redsync, bsm/redislock and rueidislock. See docs/benchmarks.md.
package main

import (
	"bufio"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"math/rand/v2"
	"os"
	"slices"
	"strconv"
	"sync"
	"time"

	"github.com/bsm/redislock"
	"github.com/go-redsync/redsync/v4"
	"github.com/go-redsync/redsync/v4/redis/goredis/v9"
	"github.com/redis/go-redis/v9"
	"github.com/redis/rueidis"
	"github.com/redis/rueidis/rueidislock"
	"golang.org/x/sys/unix"
)

var input = bufio.NewReader(os.Stdin)

// An acquire function returns a function that releases the lock, or nil if the library gave up.
type acquire func() func()

func (try acquire) untilGranted() func() {
	for {
		if release := try(); release != nil {
			return release
		}
	}
}

// client returns a function that creates a lock for one task.
func client(peer string, ttl, poll time.Duration) func(key string) acquire {
	ctx, address := context.Background(), "127.0.0.1:"+os.Getenv("PORT")
	switch peer {
	case "redsync":
		sync := redsync.New(goredis.NewPool(redis.NewClient(&redis.Options{Addr: address})))
		options := []redsync.Option{redsync.WithExpiry(ttl)}
		if poll > 0 {
			options = append(options, redsync.WithRetryDelay(poll), redsync.WithTries(1_000_000))
		}
		return func(key string) acquire {
			mutex := sync.NewMutex(key, options...)
			return func() func() {
				if err := mutex.Lock(); err != nil {
					return nil
				}
				return func() {
					if ok, err := mutex.Unlock(); !ok || err != nil {
						panic(fmt.Sprint("cannot release: ", err))
					}
				}
			}
		}
	case "redislock":
		locks := redislock.New(redis.NewClient(&redis.Options{Addr: address}))
		return func(key string) acquire {
			return func() func() {
				var options *redislock.Options
				if poll > 0 {
					options = &redislock.Options{RetryStrategy: redislock.LinearBackoff(poll)}
				}
				lock, err := locks.Obtain(ctx, key, ttl, options)
				if errors.Is(err, redislock.ErrNotObtained) || errors.Is(err, context.DeadlineExceeded) {
					return nil
				}
				must(err)
				return func() { must(lock.Release(ctx)) }
			}
		}
	case "rueidislock":
		locker, err := rueidislock.NewLocker(rueidislock.LockerOption{
			ClientOption:   rueidis.ClientOption{InitAddress: []string{address}},
			// Its documentation recommends both for a single Redis from 7.0.5 on.
			KeyMajority:    1,
			NoLoopTracking: true,
			KeyValidity:    ttl,
		})
		must(err)
		return func(key string) acquire {
			return func() func() {
				if poll == 0 {
					_, cancel, err := locker.WithContext(ctx, key)
					must(err)
					return cancel
				}
				// Give up after this time, because rueidislock sometimes misses a wake-up.
				ctx, stop := context.WithTimeout(ctx, poll)
				_, cancel, err := locker.WithContext(ctx, key)
				if err != nil {
					stop()
					return nil
				}
				return func() { cancel(); stop() }
			}
		}
	}
	panic("unknown peer: " + peer)
}

type task struct {
	times []int64
	holds [][3]int64
}

func work(acquire acquire, deadline int64, hold, away time.Duration) (task task) {
	for {
		start := now()
		if start >= deadline {
			return task
		}
		release := acquire.untilGranted()
		granted := now()
		if hold > 0 {
			time.Sleep(hold)
		}
		releasing := now()
		release()
		end := now()
		// A long wait counts even if it ends late.
		if hold > 0 {
			task.holds = append(task.holds, [3]int64{start, granted, releasing})
		}
		if end > deadline {
			return task
		}
		task.times = append(task.times, end-start)
		if away > 0 {
			time.Sleep(rand.N(2 * away))
		}
	}
}

func main() {
	ttl, poll, hold := millis("TTL"), millis("POLL"), millis("HOLD")
	tasks, locks := number("TASKS"), client(os.Getenv("PEER"), ttl, poll)
	if os.Getenv("MODE") == "crash" {
		crash(locks, tasks)
		return
	}
	shared, away := number("SHARED"), millis("AWAY")
	run := func(seconds int, alone bool) []task {
		deadline, done := now()+int64(seconds)*1e9, make([]task, tasks)
		var group sync.WaitGroup
		for n := range tasks {
			key, hold, away := "shared", hold, away
			if alone || shared == 0 {
				key = fmt.Sprint("own ", os.Getpid(), " ", n)
			}
			if alone {
				hold, away = 0, 0
			}
			group.Go(func() { done[n] = work(locks(key), deadline, hold, away) })
		}
		group.Wait()
		return done
	}
	run(number("WARM"), true)
	run(shared, false)
	ready()
	done := run(number("SECONDS"), false)
	times, holds, pairs := []int64{}, [][3]int64{}, []int{}
	for _, task := range done {
		times, holds, pairs = append(times, task.times...), append(holds, task.holds...), append(pairs, len(task.times))
	}
	slices.Sort(times)
	at := func(share float64) float64 {
		if len(times) == 0 {
			return 0
		}
		return float64(times[int(float64(len(times))*share)]) / 1e3
	}
	printJSON(map[string]any{"pairs": pairs, "p50_us": at(0.5), "p99_us": at(0.99), "holds": holds})
	input.ReadString('\n')
}

// crash acquires count locks, prints when each was granted, and holds them until the process is killed.
func crash(locks func(string) acquire, count int) {
	locks(fmt.Sprint("warm ", os.Getpid())).untilGranted()()
	ready()
	granted := make([]int64, count)
	var group sync.WaitGroup
	for n := range count {
		group.Go(func() {
			time.Sleep(time.Duration(n) * 23 * time.Millisecond)
			locks(fmt.Sprint("crash ", n)).untilGranted()
			granted[n] = now()
		})
	}
	group.Wait()
	printJSON(granted)
	input.ReadString('\n')
}

func ready() {
	printJSON("ready")
	input.ReadString('\n')
}

func printJSON(what any) {
	line, err := json.Marshal(what)
	must(err)
	fmt.Println(string(line))
}

// now returns CLOCK_MONOTONIC. All processes of the machine share this clock.
func now() int64 {
	var now unix.Timespec
	must(unix.ClockGettime(unix.CLOCK_MONOTONIC, &now))
	return now.Nano()
}

func number(name string) int {
	value, err := strconv.Atoi(os.Getenv(name))
	must(err)
	return value
}

func millis(name string) time.Duration { return time.Duration(number(name)) * time.Millisecond }

func must(err error) {
	if err != nil {
		panic(err)
	}
}
