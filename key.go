package understudy

import "github.com/understudy-rpc/understudy/internal/tables"

// A Path is the type of a key: of a row, a timer, a topic or a scan. It consists of segments that
// are separated by slashes. A call with the key k may use the rows k and k/…, and [Table.Scan]
// lists the latter. The first segment, the root, determines the shard.
//
// Build a key with [Key], or write a constant such as "config". A string variable is not a Path, so
// a name from a request cannot become a key without being escaped.
//
// The conversion Path(s) escapes nothing. It is safe if:
//   - s is a key that the service has stored, as string(key) in a field of a row.
//   - s is a bound for [After] or [Before], which only narrow a scan.
//   - s is a path whose slashes the caller may choose, as with the key option "field...". The
//     caller can then name any row. To confine it, write Key(owner, Path(s)).
//
// Never convert a name. The user "ada/x" would read and write among the rows of the user "ada".
type Path string

// Key returns the key that consists of the given parts, joined with slashes:
//
//	queue := understudy.Key(req.Queue)
//	job := understudy.Key(queue, req.Id) // equals understudy.Key(req.Queue, req.Id)
//
// A name, an integer, or a slice or array of bytes, such as a UUID, becomes one segment. Any
// non-empty string is a name. Key escapes it, so a name from a request cannot reach into another's
// range: "BTC/USD" becomes "BTC.~USD". Only slashes, the bytes 0 and 1, and a byte from '}' upwards
// that follows a dot are escaped, each with one more byte. Integers have 20 digits, and bytes are
// in hexadecimal. Keys that differ only in their last part sort like those parts. Key options
// format fields in the same way.
//
// A part of type [Path] is already escaped, and keeps its segments. Extend a key that way, because
// the operator + adds no slash: Key("a") + Key("bc") equals Key("ab") + Key("c").
//
// If a part is empty or has another type, the result is an invalid key, which fails the call that
// uses it.
func Key(parts ...any) Path { return tables.Join[Path](parts) }

// ResourceKey returns the key that a path template selects in a resource name. It equals the key of
// the key option "field:template". Each capture becomes one name, as if it were passed to [Key]:
//
//	ResourceKey("projects/{project}/**", "projects/p/topics/t")             // Key("p")
//	ResourceKey("projects/{project}/topics/{topic}", "projects/p/topics/t") // Key("p", "t")
//	ResourceKey("{project=projects/*}/**", "projects/p/topics/t")           // Key("projects/p")
//
// The notation is that of google.api.routing (AIP-4222), with one or more captures. A segment is a
// literal, * for any segment that is not empty, or, at the end, ** for the rest of the name, which
// may be absent. {x} stands for {x=*}. The names of captures only document the template.
//
// If the template is malformed, the whole name does not match, or a capture is empty, the result is
// an invalid key, which fails the call that uses it with InvalidArgument.
func ResourceKey(template, name string) Path { return Path(tables.ResourceKey(template, name)) }

// SplitKey is the inverse of [Key]: it returns the names in key, one for each segment, or nil if
// key is empty. Use it on the keys that a scan yields or a timer receives. Integers and bytes keep
// the form that Key gave them; strconv.ParseUint reads an integer that is not negative.
func SplitKey(key Path) []string { return tables.SplitKey(string(key)) }
