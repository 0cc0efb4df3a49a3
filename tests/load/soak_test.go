package load

import (
	"context"
	"flag"
	"fmt"
	"io"
	"io/fs"
	"maps"
	"net/http"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"sync"
	"syscall"
	"testing"
	"time"
)

var samplesPath = flag.String("samples", os.DevNull, "where the soak test writes its measurements")

const (
	// In a window, each member leads for one term, so that all windows are alike.
	soakTerm   = 10 * time.Second
	soakWindow = 3 * soakTerm
	// Longer than the longest election timeout.
	soakPause = 2500 * time.Millisecond
	soakWALs  = 2

	cpuPerRequest = "CPU µs per request"
)

var (
	heapNoise = tolerance{1, 0.02}
	cpuNoise  = tolerance{share: 0.15}
	// What is measured, apart from CPU time.
	levelNoise = map[string]tolerance{
		"heap MiB":      heapNoise,
		"descriptors":   {amount: 2},
		"threads":       {amount: 2},
		"tasks":         {amount: 5},
		"files":         {amount: 0.5},
		"database MiB":  {1, 0.05},
		"metric series": {amount: 20},
	}
)

// Constant data, but churning keys, leases, tokens, users, watches and connections: nothing may keep growing.
// See docs/internals/testing.md.
// There are two clusters, because the proxy shares watches only without authentication, and disabling it would drop all tokens.
func TestSoak(t *testing.T) {
	windows := int(time.Duration(*seconds) * time.Second / soakWindow)
	if windows < trendValuesMin {
		t.Fatalf("a trend needs SECONDS=%.0f or more", trendValuesMin*soakWindow.Seconds())
	}
	samples, err := os.Create(*samplesPath)
	must(t, err)
	defer samples.Close()
	ctx, stop := context.WithCancel(t.Context())
	clusters := []*churn{startChurn(ctx, t, "open", false), startChurn(ctx, t, "auth", true)}
	var load sync.WaitGroup
	defer load.Wait()
	defer stop()
	var processes []*observed
	for _, c := range clusters {
		load.Go(func() { c.run(ctx) })
		for i, m := range c.members {
			processes = append(processes, observe(fmt.Sprint(c.name, "/m", i), m, m.metrics+"/metrics"))
		}
		processes = append(processes, observe(c.name+"/proxy", c.proxy, c.proxy.client+"/proxy/metrics"))
	}

	var control []float64
	ownCPU, requests := cpuMicroseconds(os.Getpid()), int64(0)
	for window := range windows {
		for term := range 3 {
			soakOneTerm(ctx, t, 3*window+term, clusters, processes)
		}
		cpu, total := cpuMicroseconds(os.Getpid()), clusters[0].requests.Load()+clusters[1].requests.Load()
		count := float64(max(1, total-requests))
		control = append(control, (cpu-ownCPU)/count)
		ownCPU, requests = cpu, total
		fmt.Fprintf(samples, "%d\tclient\t%s\t%.2f\n", window, cpuPerRequest, control[window])
		for _, p := range processes {
			// Each cluster gets half of the requests.
			p.endWindow(count/2, samples, window)
		}
	}
	for _, c := range clusters {
		c.report(t)
	}
	t.Logf("%d requests; medians of the last three quarters:", requests)
	for _, p := range processes {
		p.judge(t, control)
	}
}

func soakOneTerm(ctx context.Context, t *testing.T, term int, clusters []*churn, processes []*observed) {
	end := time.Now().Add(soakTerm)
	var elections sync.WaitGroup
	for _, c := range clusters {
		elections.Go(func() { c.elect(ctx, term) })
	}
	elections.Wait()
	for left := time.Duration(2); left > 0; left-- {
		time.Sleep(time.Until(end) / left)
		for _, p := range processes {
			if p.process.HasEnded() {
				t.Fatalf("%s has ended: %v", p.name, p.process.State())
			}
			p.sample()
		}
	}
}

// elect makes the next member leader, in every fourth term after a pause of the old one. A restart would hide its leaks.
func (c *churn) elect(ctx context.Context, term int) {
	ctx, cancel := context.WithTimeout(ctx, soakTerm)
	defer cancel()
	if old := leader(ctx, c.clients[0], c.members); old != nil && term%4 == 3 {
		old.signal(syscall.SIGSTOP)
		time.Sleep(soakPause)
		old.signal(syscall.SIGCONT)
	}
	next := c.members[term%len(c.members)]
	for ; ctx.Err() == nil; time.Sleep(100 * time.Millisecond) {
		status, err := c.clients[0].Status(ctx, "http://"+next.client)
		if err == nil && status.Leader == status.Header.MemberId {
			break
		}
		if i := slices.Index(c.members, leader(ctx, c.clients[0], c.members)); err == nil && i >= 0 {
			_, _ = c.clients[i].MoveLeader(ctx, status.Header.MemberId)
		}
	}
	c.count("elections", ctx.Err())
}

// observed is a process with one value per window for each measurement.
type observed struct {
	*member
	name, metricsPage string
	series            map[string][]float64
	// The lowest values of this window: a leak lifts them, but queued work on a busy machine does not.
	floors map[string]float64
	cpu    float64
}

func observe(name string, m *member, metricsPage string) *observed {
	return &observed{m, name, metricsPage, map[string][]float64{}, map[string]float64{}, cpuMicroseconds(m.process.Pid)}
}

func (p *observed) record(name string, value float64) {
	if floor, isKnown := p.floors[name]; !isKnown || value < floor {
		p.floors[name] = value
	}
}

func (p *observed) sample() {
	directory := fmt.Sprint("/proc/", p.process.Pid)
	status, err := os.ReadFile(directory + "/status")
	must(p.t, err)
	p.record("heap MiB", (numberAfter(status, "RssAnon:")+numberAfter(status, "VmSwap:"))/1024)
	p.record("threads", numberAfter(status, "Threads:"))
	descriptors, err := os.ReadDir(directory + "/fd")
	must(p.t, err)
	p.record("descriptors", float64(len(descriptors)))
	if page, err := fetch(p.t.Context(), http.MethodGet, p.metricsPage, "", ""); err == nil {
		p.record("metric series", float64(strings.Count(string(page), "\n")-strings.Count(string(page), "\n#")))
		p.record("tasks", numberAfter(page, "go_goroutines "))
	}
	if p.data == "" {
		return
	}
	var files, segments, bytes int64
	// Files may vanish meanwhile.
	_ = filepath.WalkDir(p.data, func(path string, entry fs.DirEntry, err error) error {
		if err != nil || entry.IsDir() {
			return nil
		}
		if filepath.Ext(path) == ".wal" {
			segments++
			return nil
		}
		files++
		if info, err := entry.Info(); err == nil && filepath.Base(filepath.Dir(path)) == "snap" {
			bytes += info.Size()
		}
		return nil
	})
	// The segments that may be retained count from the start, because it takes long to fill them.
	p.record("files", float64(files+max(segments, soakWALs+1)))
	p.record("database MiB", float64(bytes)/mebibyte)
}

func (p *observed) endWindow(requests float64, samples io.Writer, window int) {
	cpu := cpuMicroseconds(p.process.Pid)
	p.record(cpuPerRequest, (cpu-p.cpu)/requests)
	p.cpu = cpu
	for _, name := range slices.Sorted(maps.Keys(p.floors)) {
		p.series[name] = append(p.series[name], p.floors[name])
		_, err := fmt.Fprintf(samples, "%d\t%s\t%s\t%.2f\n", window, p.name, name, p.floors[name])
		must(p.t, err)
	}
	clear(p.floors)
}

func (p *observed) judge(t *testing.T, control []float64) {
	if scraped := len(p.series["metric series"]); scraped < max(trendValuesMin, len(control)*9/10) {
		t.Errorf("%s served its metrics in only %d of %d windows", p.name, scraped, len(control))
		return
	}
	for _, name := range slices.Sorted(maps.Keys(p.series)) {
		found := trendOf(p.series[name])
		grows := found.keepsGrowing(levelNoise[name])
		if name == cpuPerRequest {
			grows = outgrows(p.series[name], control, cpuNoise)
		}
		if line := fmt.Sprintf("%-11s %-19s %7.1f", p.name, name, found.medians); grows {
			t.Error(line, "KEEPS GROWING")
		} else {
			t.Log(line)
		}
	}
}

// numberAfter returns the number that follows this beginning of a line, or 0.
func numberAfter(text []byte, beginning string) (number float64) {
	_, after, _ := strings.Cut(string(text), "\n"+beginning)
	_, _ = fmt.Sscan(after, &number)
	return number
}

func cpuMicroseconds(pid int) (sum float64) {
	const microsecondsPerTick = 10_000
	stat, _ := os.ReadFile(fmt.Sprintf("/proc/%d/stat", pid))
	_, after, _ := strings.Cut(string(stat), ") ")
	if fields := strings.Fields(after); len(fields) > 12 {
		// utime and stime.
		for _, field := range fields[11:13] {
			ticks, _ := strconv.ParseFloat(field, 64)
			sum += ticks * microsecondsPerTick
		}
	}
	return sum
}

// fetch makes an HTTP request over a new connection.
func fetch(ctx context.Context, method, page, token, body string) ([]byte, error) {
	request, err := http.NewRequestWithContext(ctx, method, "http://"+page, strings.NewReader(body))
	if err != nil {
		return nil, err
	}
	if token != "" {
		request.Header.Set("Authorization", token)
	}
	client := http.Client{Timeout: soakTerm, Transport: &http.Transport{DisableKeepAlives: true, DisableCompression: true}}
	reply, err := client.Do(request)
	if err != nil {
		return nil, err
	}
	defer reply.Body.Close()
	text, err := io.ReadAll(reply.Body)
	if err == nil && reply.StatusCode != http.StatusOK {
		err = fmt.Errorf("%s answers %s: %s", page, reply.Status, text)
	}
	return text, err
}
