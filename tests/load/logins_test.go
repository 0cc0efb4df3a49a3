package load

import (
	"bufio"
	"context"
	"errors"
	"fmt"
	"io"
	"net"
	"os"
	"os/exec"
	"runtime/debug"
	"strings"
	"testing"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/grpc"
)

const (
	password = "password"
	// By how much logins may delay puts.
	delayMax = 1.5
)

func userName(i int) string { return fmt.Sprintf("user%03d", i) }

// addUsers creates users and root, all with the same password, and enables authentication.
func addUsers(ctx context.Context, t *testing.T, m *member, count int) {
	t.Helper()
	c := m.connect()
	must(t, parallel(count, 8, func(i int) error {
		_, err := c.UserAdd(ctx, userName(i), password)
		return err
	}))
	_, err := c.UserAdd(ctx, "root", password)
	must(t, err)
	_, err = c.UserGrantRole(ctx, "root", "root")
	must(t, err)
	_, err = c.AuthEnable(ctx)
	must(t, err)
}

func asRoot(config *clientv3.Config) { config.Username, config.Password = "root", password }

// from makes a client connect from another address of this machine.
func from(address string) func(*clientv3.Config) {
	dialer := net.Dialer{LocalAddr: &net.TCPAddr{IP: net.ParseIP(address)}}
	return func(config *clientv3.Config) {
		config.DialOptions = append(config.DialOptions, grpc.WithContextDialer(func(ctx context.Context, to string) (net.Conn, error) {
			return dialer.DialContext(ctx, "tcp", to)
		}))
	}
}

const (
	loginUsers = 100
	// Rounds are short and many, so that a stall of the disk only spoils one of them.
	loginRounds, loginRound = 15, 2 * time.Second
	callsPerSecond          = 2000
	// Address of the server for the process of TestCallers.
	callersOf = "CALLERS_OF"
)

// 2,000 times per second, a user that is known to the server logs in. Puts of another client, 1,000 per second, should not take
// much longer than alone. As many of the cheapest reads show what sharing the processors costs.
func TestLogins(t *testing.T) {
	// The client shares the processors with the server.
	defer debug.SetGCPercent(debug.SetGCPercent(-1))
	defer debug.SetMemoryLimit(debug.SetMemoryLimit(clientBytesMax))
	ctx := within(t, 5*time.Minute)
	m := start(t)
	addUsers(ctx, t, m, loginUsers)
	writer, callers := m.connect(asRoot), m.startCallers()

	var faults faults
	putsBeside := func(calls string) time.Duration {
		var puts durations
		finished := callers.begin(calls)
		atRate(loginRound, putsPerSecond, func(i int) {
			began := time.Now()
			if _, err := writer.Put(ctx, fmt.Sprint(i%1000), "value"); err != nil {
				faults.add("puts failed", "%v", err)
			}
			puts.add(time.Since(began))
		})
		finished()
		return puts.of(0.99)
	}
	var alone, besideReads, besideLogins []time.Duration
	for range loginRounds {
		alone = append(alone, putsBeside("nothing"))
		besideReads = append(besideReads, putsBeside("reads"))
		besideLogins = append(besideLogins, putsBeside("logins"))
	}
	faults.report(t)
	t.Logf("99 %% of the puts take up to %v, beside reads %v, beside logins %v", median(alone), median(besideReads), median(besideLogins))
	t.Logf("beside logins %.2f times as long; target: at most %v", float64(median(besideLogins))/float64(median(alone)), delayMax)
}

// callers is a process that makes calls with the lowest priority: like clients on other machines, it takes no processor from
// those who need one here.
type callers struct {
	t        *testing.T
	requests io.Writer
	answers  *bufio.Scanner
}

func (m *member) startCallers() *callers {
	t := m.t
	process := exec.Command("nice", "-n", "19", os.Args[0], "-test.run=^TestCallers$")
	process.Env = append(os.Environ(), callersOf+"="+m.client)
	process.Stderr = os.Stderr
	requests, err := process.StdinPipe()
	must(t, err)
	answers, err := process.StdoutPipe()
	must(t, err)
	must(t, process.Start())
	t.Cleanup(func() {
		requests.Close()
		_ = process.Wait()
	})
	c := &callers{t, requests, bufio.NewScanner(answers)}
	c.begin("logins")()
	return c
}

// begin starts a round of these calls. The returned function waits for its end.
func (c *callers) begin(calls string) (finished func()) {
	_, err := fmt.Fprintln(c.requests, calls)
	must(c.t, err)
	return func() {
		if !c.answers.Scan() || !strings.HasPrefix(c.answers.Text(), calls) {
			c.t.Fatalf("%s: %s", calls, c.answers.Text())
		}
		c.t.Log(c.answers.Text())
	}
}

// The process of `callers`: each line of its input names the calls of a round.
func TestCallers(t *testing.T) {
	address := os.Getenv(callersOf)
	if address == "" {
		t.Skip("started by TestLogins")
	}
	ctx := within(t, 5*time.Minute)
	m := &member{t: t, client: address}
	reader, c := m.connect(asRoot), m.connect()
	login := func(i int) error {
		_, err := c.Authenticate(ctx, userName(i%loginUsers), password)
		return err
	}
	calls := map[string]func(i int) error{
		"logins": login,
		"reads": func(int) error {
			_, err := reader.Get(ctx, "key", clientv3.WithSerializable())
			return err
		},
	}
	// The first time takes longer: the password is verified.
	must(t, parallel(loginUsers, loginUsers, login))
	for lines := bufio.NewScanner(os.Stdin); lines.Scan(); {
		var took durations
		if call := calls[lines.Text()]; call != nil {
			atRate(loginRound, callsPerSecond, func(i int) {
				began := time.Now()
				if err := call(i); err != nil {
					// The end of this process is the answer.
					panic(err)
				}
				took.add(time.Since(began))
			})
		}
		fmt.Println(lines.Text(), &took)
	}
}

// 100,000 wrong passwords come from one address. From another, a client puts and gets, and users log in for the first
// time.
func TestWrongPasswords(t *testing.T) {
	const users, guesses, atOnce = 200, 100_000, 12_000
	ctx := within(t, 10*time.Minute)
	m := start(t)
	addUsers(ctx, t, m, users)
	guesser, c := m.connect(from("127.0.0.2")), m.connect()
	other := bystand(ctx, m.connect(asRoot))
	guessed := make(chan error)
	go func() {
		guessed <- parallel(guesses, atOnce, func(i int) error {
			patient, done := context.WithTimeout(ctx, 5*time.Second)
			defer done()
			if _, err := guesser.Authenticate(patient, "root", fmt.Sprint(i)); err == nil {
				return errors.New("a wrong password was accepted")
			}
			return nil
		})
	}()
	var logins durations
	for i := 0; ; i++ {
		select {
		case err := <-guessed:
			must(t, err)
			t.Logf("first logins: %v", &logins)
			if max := logins.of(1); max > 2*time.Second {
				t.Errorf("a user waited %v", max)
			}
			other.report(t, "bystander", 2*time.Second)
			return
		case <-time.After(100 * time.Millisecond):
			began := time.Now()
			_, err := c.Authenticate(ctx, userName(i%users), password)
			must(t, err)
			logins.add(time.Since(began))
		}
	}
}
