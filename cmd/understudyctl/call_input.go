package main

import (
	"bufio"
	"bytes"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"regexp"
	"strings"
	"unicode/utf8"

	"google.golang.org/protobuf/encoding/protojson"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protoreflect"
	"google.golang.org/protobuf/types/dynamicpb"

	"github.com/understudy-rpc/understudy/internal/usertext"
	"github.com/understudy-rpc/understudy/internal/wire"
)

// maxRequestJSON limits the bytes of one JSON value. It allows the largest request in base64.
const maxRequestJSON = 2 * wire.MaxMessage

// jsonSpace has the bytes that JSON treats as white space.
const jsonSpace = " \t\r\n"

var (
	errNoRequest       = errors.New("the input is empty; write {} for a request without fields")
	errSeveralRequests = errors.New("got several JSON values, want one")
	errRequestTooLarge = fmt.Errorf("the JSON value exceeds %d MiB; split it into several requests", maxRequestJSON>>20)
)

// A request is one JSON value of the input of call.
type request struct {
	number  int // counts the values, from 1
	line    int // on which the value begins
	message proto.Message
	err     error // why the value is no request
}

// String names the request's line, and also its number if that differs.
func (r request) String() string {
	if r.line == r.number {
		return fmt.Sprintf("line %d", r.line)
	}
	return fmt.Sprintf("line %d (request %d)", r.line, r.number)
}

// A requestReader reads the requests of a method, and holds only one at a time.
type requestReader struct {
	method *remoteMethod
	skip   requestSet // must be JSON, but need not be valid requests
	lines  *lineReader
	values *json.Decoder
	count  int // of the values so far
}

func newRequestReader(m *remoteMethod, input io.Reader, skip requestSet) *requestReader {
	lines := &lineReader{input: bufio.NewReader(usertext.NewReader(input)), isAtStart: true}
	return &requestReader{method: m, skip: skip, lines: lines, values: json.NewDecoder(lines)}
}

// next returns the next request, or false at the end of the input. Do not call it again after a
// request with an error. A skipped request has no message.
func (rr *requestReader) next() (request, bool) {
	rr.lines.budget = maxRequestJSON
	first := rr.peek()
	r := request{number: rr.count + 1, line: max(rr.lines.line, 1)}

	// The decoder of Go 1.27 would read past a separator, and so blame a later line.
	isSeparator := first == ',' || first == ':'
	if isSeparator {
		r.err = rr.describeSyntaxError(r, fmt.Errorf("invalid character %q", first))
		return r, true
	}

	// Refuse an array before reading it, because it may be as large as the file.
	input := rr.method.desc.Input()
	takesArray := input.FullName() == "google.protobuf.ListValue" || input.FullName() == "google.protobuf.Value"
	if first == '[' && !takesArray {
		r.err = errors.New("the value is an array; to make each element a request, pass the input through jq -c '.[]'")
		return r, true
	}

	var value json.RawMessage
	err := rr.values.Decode(&value)
	if errors.Is(err, io.EOF) {
		return r, false
	}
	rr.count++
	switch {
	case err != nil:
		r.err = rr.describeJSONError(r, err)
	case !rr.skip.has(r.number):
		r.message, r.err = rr.method.parseRequest(value)
	}
	return r, true
}

// peek returns the first byte of the next value. If the input has ended or failed, it returns 0,
// which only Decode can tell from a zero byte. It does not use Decoder.More, because how far that
// reads, and what it leaves in the buffer, depend on the version of Go.
func (rr *requestReader) peek() byte {
	buffered := rr.values.Buffered()
	var b [1]byte
	for n, _ := buffered.Read(b[:]); n > 0; n, _ = buffered.Read(b[:]) {
		if strings.IndexByte(jsonSpace, b[0]) < 0 {
			return b[0]
		}
	}
	return rr.lines.skipSpace()
}

func (rr *requestReader) describeJSONError(r request, err error) error {
	_, isSyntax := errors.AsType[*json.SyntaxError](err)
	switch {
	case errors.Is(err, io.ErrUnexpectedEOF):
		return errors.New("the input ends inside this JSON value; check whether it is truncated")
	case isSyntax:
		return rr.describeSyntaxError(r, err)
	default:
		return err
	}
}

func (rr *requestReader) describeSyntaxError(r request, err error) error {
	switch {
	case rr.lines.hasZeroByte:
		return errors.New("the input is binary, or UTF-16 without a byte order mark; save it as UTF-8")
	case rr.lines.line > r.line:
		return fmt.Errorf("the JSON value continues on line %d, which has an %w", rr.lines.line, err)
	default: // for a CSV file or a file's name, the decoder's error alone misleads
		return fmt.Errorf("%w; expected JSON values, without commas or comments between them", err)
	}
}

// A lineReader returns at most one line from each Read. A json.Decoder reads only when it needs
// another byte, so line is where the decoder is. Blank lines are omitted, because the decoder would
// keep them in memory.
type lineReader struct {
	input       *bufio.Reader
	budget      int // the bytes after which Read fails
	line        int // of the current part
	hasZeroByte bool

	rest      []byte // of the current part of a line
	isAtStart bool   // the next part begins a line
	err       error  // follows rest
}

func (l *lineReader) Read(p []byte) (int, error) {
	for len(l.rest) == 0 {
		if l.err != nil {
			return 0, l.err
		}
		l.readPart()
	}
	if l.budget <= 0 {
		return 0, errRequestTooLarge
	}

	n := copy(p, l.rest)
	l.rest = l.rest[n:]
	l.budget -= n
	return n, nil
}

// skipSpace discards white space, and returns the byte that Read will return next, or 0 if there is
// none. Call it only between values, because white space inside a string is data.
func (l *lineReader) skipSpace() byte {
	for {
		l.rest = bytes.TrimLeft(l.rest, jsonSpace)
		if len(l.rest) > 0 {
			return l.rest[0]
		}
		if l.err != nil {
			return 0
		}
		l.readPart()
	}
}

// readPart reads the next line, or as much of it as fits in the buffer.
func (l *lineReader) readPart() {
	l.rest, l.err = l.input.ReadSlice('\n')
	if l.isAtStart {
		l.line++

		// JSON has no line end inside a string, so this padding is never data. A byte order mark
		// begins a line where files have been concatenated.
		l.rest = bytes.TrimLeft(l.rest, jsonSpace+"\ufeff")
	}
	l.hasZeroByte = l.hasZeroByte || bytes.IndexByte(l.rest, 0) >= 0

	l.isAtStart = l.err == nil
	if errors.Is(l.err, bufio.ErrBufferFull) {
		l.err = nil
	}
}

// protojsonPosition matches the start of an error of protojson. It counts lines within the value,
// which would contradict the line of the input.
var protojsonPosition = regexp.MustCompile(`^proto:.*?\(line \d+:\d+\): `)

func (m *remoteMethod) parseRequest(value []byte) (proto.Message, error) {
	if !utf8.Valid(value) {
		return nil, errors.New("the text is not UTF-8; convert the input, for example with iconv")
	}
	message := dynamicpb.NewMessage(m.desc.Input())
	if err := (protojson.UnmarshalOptions{Resolver: m.types}).Unmarshal(value, message); err != nil {
		cause := protojsonPosition.ReplaceAllString(err.Error(), "") // may quote a huge field
		return nil, fmt.Errorf("%s; %s", oneLine(fmt.Sprintf("%.300s", cause)), describeFields(m.desc.Input()))
	}
	return message, nil
}

// parseRequests reads the requests of one call before any is sent, so that a typo changes nothing.
func (m *remoteMethod) parseRequests(input io.Reader) (messages []proto.Message, _ error) {
	requests := newRequestReader(m, input, nil)
	for r, ok := requests.next(); ok; r, ok = requests.next() {
		if r.err != nil {
			return nil, fmt.Errorf("%v: %w", r, r.err)
		}
		if r.number > 1 && !m.desc.IsStreamingClient() {
			return nil, errSeveralRequests
		}
		messages = append(messages, r.message)
	}
	if len(messages) == 0 && !m.desc.IsStreamingClient() {
		return nil, errNoRequest
	}
	return messages, nil
}

// describeFields lists the names that JSON may use for the fields of a message.
func describeFields(message protoreflect.MessageDescriptor) string {
	var names []string
	for i := range message.Fields().Len() {
		names = append(names, message.Fields().Get(i).JSONName())
	}
	return fmt.Sprintf("the fields of %s are {%s}", message.Name(), strings.Join(names, ", "))
}
