// Package messagepb has the message that the differential suite sends.
package messagepb

import "errors"

//go:generate go tool -modfile=../../../../tools/buf.mod buf generate

// Validate lets the validator of go-grpc-middleware reject the message.
func (m *Message) Validate() error {
	if m.GetInvalid() {
		return errors.New("script: the message is invalid")
	}
	return nil
}
