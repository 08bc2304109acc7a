package understudytest

// CheckRetries lets a test record the errors of Retries.
var CheckRetries = checkRetries
