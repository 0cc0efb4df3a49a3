package main

import (
	"context"
	"fmt"
	"io"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"sync/atomic"
	"syscall"
	"time"

	"tests/launch"
)

const quotaBytes = 128 << 30

// member is a data directory and the process that runs on it.
type member struct {
	name, data, log, client, peer, cgroup string
	// Set from just before a kill until the member serves again.
	isDown  atomic.Bool
	process *launch.Process
	// Keeps the end of the process from being reported.
	expectExit func() bool
	meter
}

func (m *member) Peer() (name, url string) { return m.name, m.peer }

func newMember(directory, name string, number int) *member {
	data := filepath.Join(directory, name)
	m := &member{
		name: name, data: data, log: data + ".log",
		client: fmt.Sprint("127.0.0.1:", 2379+100*number), peer: fmt.Sprint("http://127.0.0.1:", 2380+100*number),
	}
	m.isDown.Store(true)
	return m
}

// start calls onExit if the process ends without being killed by us.
func (m *member) start(program, state string, cluster []*member, onExit func(error)) (err error) {
	arguments := slices.Concat([]string{program}, launch.Flags(m.name, m.data, "http://"+m.client, m.peer),
		[]string{launch.InitialCluster(cluster...), "--initial-cluster-state=" + state, fmt.Sprint("--quota-backend-bytes=", quotaBytes)},
		strings.Fields(*serverFlags))
	if memoryBytes > 0 && m.cgroup == "" {
		if err := evict(m.data); err != nil {
			return err
		}
		if m.cgroup, err = createCgroup(m.name, memoryBytes); err != nil {
			return fmt.Errorf("-memory needs the right to create a memory cgroup: %w", err)
		}
	}
	if m.cgroup != "" {
		arguments = append([]string{"sh", "-c", `echo $$ >"$0/cgroup.procs" && exec "$@"`, m.cgroup}, arguments...)
	}
	command := exec.Command(arguments[0], arguments[1:]...)
	command.Env = slices.DeleteFunc(os.Environ(), func(variable string) bool { return strings.HasPrefix(variable, "ETCD_") })
	p, err := launch.Start(command, m.log)
	if err != nil {
		return err
	}
	m.process = p
	m.follow(p.Pid)
	m.expectExit = context.AfterFunc(p.Alive, func() { onExit(fmt.Errorf("%s ended with %v; see %s", m.name, p.State(), m.log)) })
	return nil
}

// stop sends a signal, and SIGKILL if that does not end the process.
func (m *member) stop(signal syscall.Signal) {
	if m.process == nil {
		return
	}
	m.isDown.Store(true)
	m.follow(0)
	m.expectExit()
	m.process.Stop(signal, hangMax)
	// A killed process holds its ports and files until its disk I/O has ended.
	<-m.process.Alive.Done()
	m.process = nil
}

// remove stops the member for good, and leaves only its log and, if it is to be kept, its data.
func (m *member) remove(keepsData bool) error {
	if keepsData {
		m.stop(syscall.SIGTERM)
	} else {
		m.stop(syscall.SIGKILL)
		if err := os.RemoveAll(m.data); err != nil {
			return err
		}
	}
	if m.cgroup == "" {
		return nil
	}
	return os.Remove(m.cgroup)
}

// call sends a request on a connection of its own, and returns the response.
func (m *member) call(ctx context.Context, timeout time.Duration, method string, request message) (response message, err error) {
	c, err := dial(m.client)
	if err != nil {
		return nil, err
	}
	defer c.close()
	ctx, cancel := context.WithTimeout(ctx, timeout)
	defer cancel()
	err = c.call(ctx, method, request, func(m message) { response = slices.Clone(m) })
	return response, err
}

// retry repeats an action until it succeeds or the time is up.
func retry(ctx context.Context, timeout time.Duration, action func() error) error {
	for began := clock(); ; {
		err := action()
		if err == nil || clock()-began > timeout {
			return err
		} else if err := sleep(ctx, pollInterval(began)); err != nil {
			return err
		}
	}
}

// pollInterval measures a duration to about 2%, without loading the server.
func pollInterval(began time.Duration) time.Duration {
	return min(max((clock()-began)/50, 50*time.Millisecond), time.Second)
}

// awaitService waits until the member answers a linearizable get.
func (m *member) awaitService(ctx context.Context) error {
	err := retry(ctx, operationMax, func() error {
		_, err := m.call(ctx, time.Second, methodRange, message{}.withBytes(rangeKey, []byte(compactKey)))
		return err
	})
	m.isDown.Store(err != nil)
	return err
}

// metrics returns the samples whose names start with a prefix, by the rest of their name and their labels.
func (m *member) metrics(ctx context.Context, prefix string) (map[string]float64, error) {
	ctx, cancel := context.WithTimeout(ctx, hangMax)
	defer cancel()
	request, err := http.NewRequestWithContext(ctx, "GET", "http://"+m.client+"/metrics", nil)
	if err != nil {
		return nil, err
	}
	response, err := scraper.Do(request)
	if err != nil {
		return nil, err
	}
	defer response.Body.Close()
	text, err := io.ReadAll(response.Body)
	if err != nil {
		return nil, err
	}
	samples := map[string]float64{}
	for line := range strings.Lines(string(text)) {
		if rest, isWanted := strings.CutPrefix(line, prefix); isWanted {
			name, value, _ := strings.Cut(strings.TrimSuffix(rest, "\n"), " ")
			if samples[name], err = strconv.ParseFloat(value, 64); err != nil {
				return nil, err
			}
		}
	}
	if len(samples) == 0 {
		return nil, fmt.Errorf("%s has no metric %s", m.name, prefix)
	}
	return samples, nil
}

var scraper = http.Client{Transport: &http.Transport{DisableCompression: true, DisableKeepAlives: true}}
