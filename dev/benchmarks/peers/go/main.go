// The Go worker: redsync, bsm/redislock and rueidislock. ../README.md describes its input and output.
package main

import (
	"encoding/json"
	"math/rand/v2"
	"os"
	"sync"
	"time"

	"golang.org/x/sys/unix"
)

type order struct {
	Client settings
	Keys   []string
	Keep   bool
	RunMs  int `json:"run_ms"`
	HoldMs int `json:"hold_ms"`
	AwayMs int `json:"away_ms"`
}

type hold struct {
	Asked     int64 `json:"asked"`
	Granted   int64 `json:"granted"`
	Releasing int64 `json:"releasing"`
}

type taskReport struct {
	Locks int    `json:"locks"`
	Holds []hold `json:"holds"`
}

func main() {
	input := json.NewDecoder(os.Stdin)
	output := json.NewEncoder(os.Stdout)
	clients := map[settings]client{}
	for input.More() {
		var order order
		must(input.Decode(&order))
		if clients[order.Client] == nil {
			clients[order.Client] = open(order.Client)
		}
		client := clients[order.Client]
		if order.Keep {
			must(output.Encode(map[string]any{"granted": keep(client, order.Keys)}))
		} else {
			must(output.Encode(map[string]any{"tasks": run(client, order)}))
		}
	}
}

func run(client client, order order) []taskReport {
	deadline := now() + millis(order.RunMs).Nanoseconds()
	reports := make([]taskReport, len(order.Keys))
	var group sync.WaitGroup
	for n, key := range order.Keys {
		group.Go(func() { reports[n] = cycle(client(key), order, deadline) })
	}
	group.Wait()
	return reports
}

func cycle(acquire acquire, order order, deadline int64) taskReport {
	report := taskReport{Holds: []hold{}}
	for {
		asked := now()
		release := acquire.untilGranted()
		if order.HoldMs > 0 {
			granted := now()
			time.Sleep(millis(order.HoldMs))
			report.Holds = append(report.Holds, hold{asked, granted, now()})
		}
		release()
		if now() > deadline {
			return report
		}
		report.Locks++
		if order.AwayMs > 0 {
			time.Sleep(rand.N(2 * millis(order.AwayMs)))
		}
	}
}

// keep acquires the locks, never releases them, and returns when each was granted.
func keep(client client, keys []string) []int64 {
	granted := make([]int64, len(keys))
	var group sync.WaitGroup
	for n, key := range keys {
		group.Go(func() {
			client(key).untilGranted()
			granted[n] = now()
		})
	}
	group.Wait()
	return granted
}

// now returns CLOCK_MONOTONIC. All processes of the machine share this clock.
// unix.ClockGettime is a system call, which the workers in other languages do not pay for each lock.
func now() int64 { return time.Since(clockZero).Nanoseconds() }

var clockZero = findClockZero()

func findClockZero() time.Time {
	for {
		var clock unix.Timespec
		before := time.Now()
		must(unix.ClockGettime(unix.CLOCK_MONOTONIC, &clock))
		// A pause between the two readings would shift all times of this process.
		if time.Since(before) < 10*time.Microsecond {
			return before.Add(-time.Duration(clock.Nano()))
		}
	}
}

func millis(count int) time.Duration { return time.Duration(count) * time.Millisecond }

func must(err error) {
	if err != nil {
		panic(err)
	}
}
