package main

import (
	"bytes"
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"io"
	"math"
	"net"
	"sync"
	"syscall"
	"time"
	"unsafe"

	"golang.org/x/net/http2"
	"golang.org/x/net/http2/hpack"
)

const (
	frameHeaderBytes   = 9
	messageHeaderBytes = 5
	defaultWindowBytes = 65535
	// Each request fits into one frame of the size that every server accepts.
	requestBytesMax      = 9 << 10
	receiveFrameBytesMax = 256 << 10
	receiveWindowBytes   = 16 << 20
	messageBytesMax      = 1 << 30
)

// receiver is called by the connection's goroutine. A message is valid only during the call.
type receiver interface {
	receive(message)
	// finish is the last call, unless the stream is reset.
	finish(error)
}

type stream struct {
	receiver
	id uint32
	// Relative to the server's initial window.
	sendCredit int
	// Only the connection's goroutine uses these.
	unacknowledged int
	partial        []byte
}

// connection is a gRPC client without goroutines, timers or queues per request. A request that flow control does not
// admit at once is left to the caller.
type connection struct {
	address string
	socket  *net.TCPConn
	raw     syscall.RawConn
	// Closed when all streams have finished.
	ended chan struct{}

	mutex                                sync.Mutex
	err                                  error
	output, block                        bytes.Buffer
	writer                               *http2.Framer
	encoder                              *hpack.Encoder
	streams                              map[uint32]*stream
	nextID                               uint32
	sendWindow, initialWindow, streamMax int
	isBlocked, hasSettings               bool

	// Only the connection's goroutine uses these.
	input           bytes.Reader
	reader          *http2.Framer
	decoder         *hpack.Decoder
	status, details string
	endsStream      bool
	unacknowledged  int
	spare           []byte
}

func dial(address string) (*connection, error) {
	socket, err := net.DialTimeout("tcp", address, time.Second)
	if err != nil {
		return nil, err
	}
	c := &connection{
		address: address, socket: socket.(*net.TCPConn), streams: map[uint32]*stream{}, nextID: 1, ended: make(chan struct{}),
		sendWindow: defaultWindowBytes, initialWindow: defaultWindowBytes, streamMax: 100,
	}
	if c.raw, err = c.socket.SyscallConn(); err != nil {
		return nil, errors.Join(err, socket.Close())
	}
	c.writer, c.reader = http2.NewFramer(&c.output, nil), http2.NewFramer(nil, &c.input)
	c.encoder = hpack.NewEncoder(&c.block)
	c.decoder = hpack.NewDecoder(4096, func(field hpack.HeaderField) {
		switch field.Name {
		case "grpc-status":
			c.status = field.Value
		case "grpc-message":
			c.details = field.Value
		}
	})
	// Here and below, writing to a bytes.Buffer cannot fail.
	c.output.WriteString(http2.ClientPreface)
	c.writer.WriteSettings(
		http2.Setting{ID: http2.SettingInitialWindowSize, Val: receiveWindowBytes},
		http2.Setting{ID: http2.SettingMaxFrameSize, Val: receiveFrameBytesMax},
	)
	c.writer.WriteWindowUpdate(0, receiveWindowBytes-defaultWindowBytes)
	c.flush()
	go c.run()
	return c, nil
}

func (c *connection) close() { c.socket.Close() }

func (c *connection) isOpen() bool {
	c.mutex.Lock()
	defer c.mutex.Unlock()
	return c.err == nil
}

func (c *connection) admits(size int) bool {
	return c.err == nil && !c.isBlocked && len(c.streams) < c.streamMax && c.nextID < math.MaxInt32 &&
		min(c.sendWindow, c.initialWindow) >= messageHeaderBytes+size
}

func (c *connection) hasRoom() bool {
	c.mutex.Lock()
	defer c.mutex.Unlock()
	return c.admits(requestBytesMax)
}

// open buffers a request whose message is the concatenation of head and tail, or returns false.
func (c *connection) open(s *stream, method string, isLast bool, head, tail []byte) bool {
	c.mutex.Lock()
	defer c.mutex.Unlock()
	if !c.admits(len(head) + len(tail)) {
		return false
	}
	s.id = c.nextID
	c.nextID += 2
	c.streams[s.id] = s
	c.block.Reset()
	for _, field := range [...][2]string{
		{":method", "POST"}, {":scheme", "http"}, {":path", method}, {":authority", c.address},
		{"content-type", "application/grpc"}, {"te", "trailers"},
	} {
		c.encoder.WriteField(hpack.HeaderField{Name: field[0], Value: field[1]})
	}
	c.writer.WriteHeaders(http2.HeadersFrameParam{StreamID: s.id, BlockFragment: c.block.Bytes(), EndHeaders: true})
	c.writeMessage(s, isLast, head, tail)
	return true
}

// send buffers a further message of a stream, if flow control admits it.
func (c *connection) send(s *stream, m message) {
	c.mutex.Lock()
	defer c.mutex.Unlock()
	if c.streams[s.id] == s && min(c.sendWindow, c.initialWindow+s.sendCredit) >= messageHeaderBytes+len(m) {
		c.writeMessage(s, false, m, nil)
	}
}

// writeMessage bypasses the Framer, which would copy the value twice.
func (c *connection) writeMessage(s *stream, isLast bool, head, tail []byte) {
	size := messageHeaderBytes + len(head) + len(tail)
	var header [frameHeaderBytes + messageHeaderBytes]byte
	binary.BigEndian.PutUint32(header[:], uint32(size)<<8|uint32(http2.FrameData))
	if isLast {
		header[4] = byte(http2.FlagDataEndStream)
	}
	binary.BigEndian.PutUint32(header[5:], s.id)
	binary.BigEndian.PutUint32(header[frameHeaderBytes+1:], uint32(size-messageHeaderBytes))
	c.output.Write(header[:])
	c.output.Write(head)
	c.output.Write(tail)
	c.sendWindow -= size
	s.sendCredit -= size
}

// reset cancels a stream. It returns false if the stream is finishing anyway.
func (c *connection) reset(s *stream) bool {
	c.mutex.Lock()
	defer c.mutex.Unlock()
	if c.streams[s.id] != s {
		return false
	}
	delete(c.streams, s.id)
	c.writer.WriteRSTStream(s.id, http2.ErrCodeCancel)
	return true
}

// transfer reads or writes a non-blocking descriptor. An ordinary system call would wake the runtime's monitor thread,
// which costs more than the call.
func transfer(call, descriptor uintptr, buffer []byte) (int, syscall.Errno) {
	for {
		n, _, errno := syscall.RawSyscall(call, descriptor, uintptr(unsafe.Pointer(&buffer[0])), uintptr(len(buffer)))
		if errno == 0 {
			return int(n), 0
		} else if errno != syscall.EINTR {
			return 0, errno
		}
	}
}

// flush never blocks: if the socket is full, a goroutine writes the rest, and no request is admitted meanwhile.
func (c *connection) flush() {
	c.mutex.Lock()
	defer c.mutex.Unlock()
	if c.isBlocked || c.output.Len() == 0 {
		return
	}
	// It fails only after close, which the reader notices.
	_ = c.raw.Control(c.write)
	if c.isBlocked {
		go c.raw.Write(func(descriptor uintptr) bool {
			c.mutex.Lock()
			defer c.mutex.Unlock()
			c.write(descriptor)
			return !c.isBlocked
		})
	}
}

func (c *connection) write(descriptor uintptr) {
	n, errno := transfer(syscall.SYS_WRITE, descriptor, c.output.Bytes())
	c.output.Next(n)
	if errno != 0 && errno != syscall.EAGAIN {
		c.output.Reset()
		go c.close()
	}
	c.isBlocked = c.output.Len() > 0
}

func (c *connection) run() {
	defer close(c.ended)
	buffer, filled := make([]byte, 2*receiveFrameBytesMax), 0
	var failure error
	err := c.raw.Read(func(descriptor uintptr) bool {
		for {
			n, errno := transfer(syscall.SYS_READ, descriptor, buffer[filled:])
			switch {
			case errno == syscall.EAGAIN:
				return false
			case errno != 0:
				failure = errno
				return true
			case n == 0:
				failure = io.EOF
				return true
			}
			isDrained := filled+n < len(buffer)
			var rest []byte
			if rest, failure = c.handleFrames(buffer[:filled+n]); failure != nil {
				return true
			}
			filled = copy(buffer, rest)
			c.flush()
			// Saves the read that would return EAGAIN. An end of file right behind the data shows at the next write.
			if isDrained {
				return false
			}
		}
	})
	c.close()
	c.mutex.Lock()
	c.err = fmt.Errorf("the connection to %s ended: %w", c.address, errors.Join(failure, err))
	streams := c.streams
	c.streams = nil
	c.mutex.Unlock()
	for _, s := range streams {
		s.finish(c.err)
	}
}

// handleFrames returns the incomplete frame at the end.
func (c *connection) handleFrames(input []byte) (rest []byte, err error) {
	for len(input) >= frameHeaderBytes && err == nil {
		size := int(binary.BigEndian.Uint32(input) >> 8)
		if size > receiveFrameBytesMax {
			return nil, http2.ErrFrameTooLarge
		} else if len(input) < frameHeaderBytes+size {
			break
		}
		frame := input[:frameHeaderBytes+size]
		input = input[len(frame):]
		// The Framer would copy the payload.
		if http2.FrameType(frame[3]) == http2.FrameData && frame[4] == 0 {
			err = c.handleData(binary.BigEndian.Uint32(frame[5:])&math.MaxInt32, frame[frameHeaderBytes:], size)
		} else {
			err = c.handleFrame(frame)
		}
	}
	return input, err
}

func (c *connection) handleFrame(encoded []byte) error {
	c.input.Reset(encoded)
	frame, err := c.reader.ReadFrame()
	if err != nil {
		return err
	}
	id := frame.Header().StreamID
	switch frame := frame.(type) {
	case *http2.DataFrame:
		err := c.handleData(id, frame.Data(), int(frame.Length))
		if frame.StreamEnded() {
			c.finish(id, errors.New("the response has no trailers"))
		}
		return err
	case *http2.HeadersFrame:
		c.status, c.details, c.endsStream = "", "", frame.StreamEnded()
		return c.handleHeaders(id, frame.HeaderBlockFragment(), frame.HeadersEnded())
	case *http2.ContinuationFrame:
		return c.handleHeaders(id, frame.HeaderBlockFragment(), frame.HeadersEnded())
	case *http2.RSTStreamFrame:
		c.finish(id, fmt.Errorf("the server reset the stream: %v", frame.ErrCode))
		return nil
	case *http2.GoAwayFrame:
		return fmt.Errorf("GOAWAY with %v %s", frame.ErrCode, frame.DebugData())
	}
	c.mutex.Lock()
	defer c.mutex.Unlock()
	switch frame := frame.(type) {
	case *http2.WindowUpdateFrame:
		if id == 0 {
			c.sendWindow += int(frame.Increment)
		} else if s := c.streams[id]; s != nil {
			s.sendCredit += int(frame.Increment)
		}
	case *http2.PingFrame:
		if !frame.IsAck() {
			return c.writer.WritePing(true, frame.Data)
		}
	case *http2.SettingsFrame:
		if frame.IsAck() {
			return nil
		}
		// The limit before the first SETTINGS frame is only a precaution.
		if value, isSet := frame.Value(http2.SettingMaxConcurrentStreams); isSet {
			c.streamMax = int(value)
		} else if !c.hasSettings {
			c.streamMax = math.MaxInt
		}
		c.hasSettings = true
		if value, isSet := frame.Value(http2.SettingInitialWindowSize); isSet {
			c.initialWindow = int(value)
		}
		if value, isSet := frame.Value(http2.SettingHeaderTableSize); isSet {
			c.encoder.SetMaxDynamicTableSize(value)
		}
		return c.writer.WriteSettingsAck()
	}
	return nil
}

func (c *connection) handleHeaders(id uint32, fragment []byte, isLast bool) error {
	if _, err := c.decoder.Write(fragment); err != nil || !isLast {
		return err
	}
	if c.endsStream && c.status == "0" {
		c.finish(id, nil)
	} else if c.endsStream {
		c.finish(id, fmt.Errorf("gRPC status %s: %s", c.status, c.details))
	}
	return c.decoder.Close()
}

func (c *connection) finish(id uint32, err error) {
	c.mutex.Lock()
	s := c.streams[id]
	delete(c.streams, id)
	c.mutex.Unlock()
	if s == nil {
		return
	}
	if err == nil && len(s.partial) > 0 {
		err = errors.New("the response ends within a message")
	}
	if cap(s.partial) > cap(c.spare) {
		c.spare = s.partial[:0]
	}
	s.finish(err)
}

func (c *connection) handleData(id uint32, data []byte, frameBytes int) error {
	c.mutex.Lock()
	s := c.streams[id]
	c.acknowledge(0, &c.unacknowledged, frameBytes)
	if s != nil {
		c.acknowledge(id, &s.unacknowledged, frameBytes)
	}
	c.mutex.Unlock()
	if s == nil {
		return nil
	}
	// Only a message that spans frames is copied.
	isCopied := len(s.partial) > 0
	if isCopied {
		s.partial = append(s.partial, data...)
		data = s.partial
	}
	var expected int
	for len(data) >= messageHeaderBytes {
		end := messageHeaderBytes + int(binary.BigEndian.Uint32(data[1:]))
		if data[0] != 0 || end > messageBytesMax {
			return errors.New("a message is compressed or larger than 1 GiB")
		} else if len(data) < end {
			expected = end
			break
		}
		m := message(data[messageHeaderBytes:end])
		if !m.isWellFormed() {
			return errors.New("a message is malformed")
		}
		s.receive(m)
		data = data[end:]
	}
	if isCopied && len(data) == len(s.partial) {
		return nil
	}
	if s.partial == nil && len(data) > 0 {
		s.partial, c.spare = c.spare, nil
	}
	if cap(s.partial) < expected {
		// With a margin, so that the next page of a list fits too.
		s.partial = make([]byte, 0, expected+expected/4+receiveFrameBytesMax)
	}
	s.partial = append(s.partial[:0], data...)
	return nil
}

func (c *connection) acknowledge(id uint32, unacknowledged *int, size int) {
	if *unacknowledged += size; *unacknowledged >= receiveWindowBytes/4 {
		c.writer.WriteWindowUpdate(id, uint32(*unacknowledged))
		*unacknowledged = 0
	}
}

type callbacks struct {
	onMessage func(message)
	onFinish  func(error)
}

func (c callbacks) receive(m message) { c.onMessage(m) }
func (c callbacks) finish(err error)  { c.onFinish(err) }

// call sends one request and waits for the end of its responses. If ctx ends first, it closes the connection.
func (c *connection) call(ctx context.Context, method string, request message, onMessage func(message)) error {
	done := make(chan error, 1)
	if !c.open(&stream{receiver: callbacks{onMessage, func(err error) { done <- err }}}, method, true, request, nil) {
		return fmt.Errorf("%s: the connection to %s accepts no request", method, c.address)
	}
	c.flush()
	defer context.AfterFunc(ctx, c.close)()
	err := <-done
	if err != nil && ctx.Err() != nil {
		err = context.Cause(ctx)
	}
	if err != nil {
		return fmt.Errorf("%s: %w", method, err)
	}
	return nil
}
