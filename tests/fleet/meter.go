package main

import (
	"fmt"
	"io/fs"
	"maps"
	"os"
	"path/filepath"
	"strconv"
	"strings"
	"sync"
	"syscall"
	"time"
)

// The unit of CPU times in /proc, USER_HZ.
const cpuTick = 10 * time.Millisecond

type usage struct {
	cpu                     time.Duration
	writtenBytes, readBytes int64
}

func (u usage) plus(v usage) usage {
	return usage{u.cpu + v.cpu, u.writtenBytes + v.writtenBytes, u.readBytes + v.readBytes}
}

// meter adds up what the successive processes of a member use. A process or thread that has ended keeps its last sample.
type meter struct {
	mutex sync.Mutex
	// 0 without a process.
	pid            int
	ended, current usage
	// The CPU time of the process's threads at the last sample, by ID, and of all threads so far, by name.
	threads, names map[string]time.Duration
	anonymousPeak  int64
}

func (m *meter) follow(pid int) {
	m.sample()
	m.mutex.Lock()
	defer m.mutex.Unlock()
	m.pid, m.ended, m.current, m.threads = pid, m.ended.plus(m.current), usage{}, map[string]time.Duration{}
	if m.names == nil {
		m.names = map[string]time.Duration{}
	}
}

// sample returns the totals so far.
func (m *meter) sample() (usage, map[string]time.Duration) {
	m.mutex.Lock()
	defer m.mutex.Unlock()
	directory := fmt.Sprint("/proc/", m.pid)
	if _, cpu, exists := readStat(directory); exists {
		m.current = usage{
			cpu, max(m.current.writtenBytes, readCounter(directory+"/io", "write_bytes:")),
			max(m.current.readBytes, readCounter(directory+"/io", "read_bytes:")),
		}
	}
	tasks, _ := os.ReadDir(directory + "/task")
	for _, task := range tasks {
		if name, cpu, exists := readStat(directory + "/task/" + task.Name()); exists {
			// The threads of a pool differ in a number.
			m.names[strings.TrimRight(name, "-0123456789")] += cpu - m.threads[task.Name()]
			m.threads[task.Name()] = cpu
		}
	}
	return m.ended.plus(m.current), maps.Clone(m.names)
}

// sampleMemory returns the peak of the resident anonymous memory since the last reset.
func (m *meter) sampleMemory(resets bool) int64 {
	m.mutex.Lock()
	defer m.mutex.Unlock()
	peak := max(m.anonymousPeak, readCounter(fmt.Sprint("/proc/", m.pid, "/status"), "RssAnon:")<<10)
	if m.anonymousPeak = peak; resets {
		m.anonymousPeak = 0
	}
	return peak
}

func readStat(directory string) (name string, cpu time.Duration, exists bool) {
	content, _ := os.ReadFile(directory + "/stat")
	text := string(content)
	start, end := strings.IndexByte(text, '('), strings.LastIndexByte(text, ')')
	fields := strings.Fields(text[end+1:])
	if start < 0 || end < start || len(fields) < 13 {
		return "", 0, false
	}
	user, _ := strconv.ParseInt(fields[11], 10, 64)
	system, _ := strconv.ParseInt(fields[12], 10, 64)
	return text[start+1 : end], time.Duration(user+system) * cpuTick, true
}

func readCounter(path, label string) (value int64) {
	content, _ := os.ReadFile(path)
	if _, rest, exists := strings.Cut(string(content), "\n"+label); exists {
		fmt.Sscan(rest, &value)
	}
	return value
}

// diskBytes counts allocated blocks. Files may vanish meanwhile.
func diskBytes(directory string) (total int64) {
	_ = filepath.Walk(directory, func(_ string, file fs.FileInfo, err error) error {
		if err == nil {
			total += file.Sys().(*syscall.Stat_t).Blocks * 512
		}
		return nil
	})
	return total
}

func ownCPU() time.Duration {
	var own syscall.Rusage
	// It fails only for invalid arguments.
	_ = syscall.Getrusage(syscall.RUSAGE_SELF, &own)
	return time.Duration(own.Utime.Nano() + own.Stime.Nano())
}
