package process

import (
	"bufio"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"sync"
)

// Parent and child exchange one JSON object per line: commands on the child's stdin and events on
// its stdout. An event with an id is the reply to that command; one without is a notification. The
// child exits when its stdin closes. Benchmarks use this protocol with binaries of older revisions,
// so changes must be backward compatible.

// header holds the JSON fields that this package reserves in every message.
type header struct {
	ID    int    `json:"id,omitempty"`
	Error string `json:"error,omitempty"`
}

// encode returns one line of JSON that merges the fields of h and object.
func encode(h header, object any) ([]byte, error) {
	line, err := json.Marshal(h)
	if err != nil {
		return nil, err
	}
	own, err := json.Marshal(object)
	if err != nil {
		return nil, err
	}
	const empty = len("{}")
	switch {
	case len(line) == empty:
		line = own
	case len(own) > empty:
		line = append(append(line[:len(line)-1], ','), own[1:]...)
	}
	return append(line, '\n'), nil
}

// A Child is a process that accepts commands of type C and emits events of type E. A command's
// String method names it in errors.
type Child[C fmt.Stringer, E any] struct {
	*Process
	onEvent func(E)

	mu      sync.Mutex              // guards pending and lastID
	pending map[int]chan<- reply[E] // by the ID of the command
	lastID  int
}

type reply[E any] struct {
	event E
	err   string
}

// StartChild starts a Child. onEvent is called for each notification, from a single goroutine.
func StartChild[C fmt.Stringer, E any](s Spec, onEvent func(E)) (*Child[C, E], error) {
	process, stdout, err := start(s)
	if err != nil {
		return nil, err
	}
	p := &Child[C, E]{Process: process, onEvent: onEvent, pending: map[int]chan<- reply[E]{}}
	go p.read(stdout, p.dispatch)
	return p, nil
}

// dispatch routes a line of output to the pending Call or to onEvent.
func (p *Child[C, E]) dispatch(line []byte) {
	var h header
	var r reply[E]
	if err := errors.Join(json.Unmarshal(line, &h), json.Unmarshal(line, &r.event)); err != nil {
		fmt.Fprintf(p.logWriter, "%s wrote a malformed event: %.200q\n", p.Name, line)
		return
	}
	if h.ID == 0 {
		p.onEvent(r.event)
		return
	}
	p.mu.Lock()
	answer := p.pending[h.ID]
	delete(p.pending, h.ID)
	p.mu.Unlock()
	if answer != nil {
		r.err = h.Error
		answer <- r
	}
}

// Call sends a command and waits for the reply. It fails if the child's handler fails, the child
// exits or ctx is done.
func (p *Child[C, E]) Call(ctx context.Context, c C) (E, error) {
	answer := make(chan reply[E], 1)
	p.mu.Lock()
	p.lastID++
	id := p.lastID
	p.pending[id] = answer
	p.mu.Unlock()
	defer func() {
		p.mu.Lock()
		defer p.mu.Unlock()
		delete(p.pending, id)
	}()
	var r reply[E]
	err := p.send(id, c)
	if err == nil {
		select {
		case r = <-answer:
			if r.err == "" {
				return r.event, nil
			}
			err = errors.New(r.err)
		case <-p.done:
			err = ErrExited
		case <-ctx.Done():
			err = context.Cause(ctx)
		}
	}
	return r.event, fmt.Errorf("%s: %v: %w", p.Name, c, err)
}

// send writes one command. Commands are small and rare, so the pipe never fills up.
func (p *Child[C, E]) send(id int, c C) error {
	line, err := encode(header{ID: id}, c)
	if err != nil {
		return err
	}
	p.writing.Lock()
	defer p.writing.Unlock()
	_, err = p.stdin.Write(line)
	return err
}

// A Link is the child's end of the pipes. Its methods are safe for concurrent use.
type Link[C fmt.Stringer, E any] struct {
	mu  sync.Mutex // held while a line is written
	out io.Writer
}

// NewLink returns a Link that writes to out, usually os.Stdout.
func NewLink[C fmt.Stringer, E any](out io.Writer) *Link[C, E] { return &Link[C, E]{out: out} }

// Notify sends a notification. Write errors are ignored: they mean that the parent has exited, so
// Serve is about to return.
func (l *Link[C, E]) Notify(e E) { l.send(header{}, e) }

func (l *Link[C, E]) send(h header, e E) {
	line, err := encode(h, e)
	if err != nil {
		line, _ = encode(header{ID: h.ID, Error: err.Error()}, struct{}{}) // cannot fail
	}
	l.mu.Lock()
	defer l.mu.Unlock()
	_, _ = l.out.Write(line)
}

// Serve reads commands from in, usually os.Stdin, and handles each in its own goroutine. At EOF it
// cancels the handlers and waits for them.
func (l *Link[C, E]) Serve(ctx context.Context, in io.Reader, handle func(context.Context, C) (E, error)) error {
	ctx, cancel := context.WithCancel(ctx)
	var handlers sync.WaitGroup
	defer handlers.Wait()
	defer cancel()
	for lines := bufio.NewReader(in); ; {
		line, err := lines.ReadBytes('\n')
		switch {
		case errors.Is(err, io.EOF):
			return nil
		case err != nil:
			return err
		}
		var h header
		var c C
		if err := errors.Join(json.Unmarshal(line, &h), json.Unmarshal(line, &c)); err != nil {
			return fmt.Errorf("decode command: %w", err)
		}
		handlers.Go(func() {
			e, err := handle(ctx, c)
			h := header{ID: h.ID}
			if err != nil {
				h.Error = err.Error()
			}
			l.send(h, e)
		})
	}
}

// Unknown returns the error for an unsupported command.
func Unknown(c fmt.Stringer) error { return fmt.Errorf("unknown command %q", c) }
