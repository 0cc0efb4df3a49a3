package main

import "time"

// A watch that is further behind has failed. This bounds the checker's memory.
const unmatchedMax = 2_000_000

// change is a write as the model predicts it, or as a watch reports it.
type change struct {
	ID                       uint64
	IsDelete                 bool
	Bytes, PrevBytes         int
	Revision, PrevKVRevision int64
}

// doubts holds the writes that were sent but not acknowledged, without their revisions. Each may have been applied.
type doubts map[change]bool

type timedChange struct {
	change
	at time.Duration
}

// checker matches the events of one watch with the acknowledged writes of its prefix. Each write has a revision of its
// own. An event may arrive before or after the acknowledgement, and both are forgotten once they have met.
type checker struct {
	report func(format string, arguments ...any)
	doubts doubts
	// The watch claims to have delivered everything up to this revision.
	revision                int64
	awaited, unacknowledged map[int64]timedChange
}

func newChecker(revision int64, d doubts, report func(string, ...any)) *checker {
	return &checker{report, d, revision, map[int64]timedChange{}, map[int64]timedChange{}}
}

func (c *checker) acknowledge(write change, now time.Duration) {
	if event, isKnown := c.unacknowledged[write.Revision]; isKnown {
		delete(c.unacknowledged, write.Revision)
		c.compare(write, event.change)
	} else if _, isKnown := c.awaited[write.Revision]; isKnown {
		c.report("two writes have the same revision: %+v", write)
	} else if len(c.awaited) >= unmatchedMax {
		c.report("the watch is more than %d events behind", unmatchedMax)
	} else {
		c.awaited[write.Revision] = timedChange{write, now}
	}
}

// observe returns how long after the acknowledgement the event arrived.
func (c *checker) observe(event change, now time.Duration) (lag time.Duration) {
	if event.Revision <= c.revision {
		c.report("an event is repeated or out of order: %+v after revision %d", event, c.revision)
		return 0
	}
	c.revision = event.Revision
	write, isKnown := c.awaited[event.Revision]
	if !isKnown {
		c.unacknowledged[event.Revision] = timedChange{event, now}
		return 0
	}
	delete(c.awaited, event.Revision)
	c.compare(write.change, event)
	return now - write.at
}

func (c *checker) compare(write, event change) {
	if write != event {
		c.report("an event is wrong: %+v instead of %+v", event, write)
	}
}

func (c *checker) progress(revision int64) { c.revision = max(c.revision, revision) }

// sweep reports what can no longer be matched, and returns how long the oldest write has waited for its event.
// When isFinal is set, no request is in flight and the watch has had its time to catch up.
func (c *checker) sweep(now time.Duration, isFinal bool) (lag time.Duration) {
	for revision, write := range c.awaited {
		if revision <= c.revision || isFinal {
			c.report("an event is lost: %+v", write.change)
			delete(c.awaited, revision)
		} else {
			lag = max(lag, now-write.at)
		}
	}
	for revision, event := range c.unacknowledged {
		if now-event.at > 2*requestTimeout || isFinal {
			delete(c.unacknowledged, revision)
			write := event.change
			write.Revision = 0
			if !c.doubts[write] {
				c.report("an event has no write: %+v", event.change)
			}
		}
	}
	return lag
}
