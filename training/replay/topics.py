"""The first words of replayed questions and texts. The untrained model writes the rest."""

QUESTION_OPENINGS = (
    # Knowledge and explanations
    "What is", "What are the main", "Who was", "Why do", "How does", "When did", "Which", "Is it true that",
    "Can you explain", "Tell me about", "Briefly describe", "What is the difference between",
    # Advice and conversation
    "How can I", "What should I", "I need help with", "I have been", "My", "Hello", "Hi! I", "Do you think",
    "Could you recommend", "Give me",
    # Writing
    "Write a short", "Write an email to", "Write a story about", "Create a", "Summarize", "Rewrite this sentence",
    "Translate", "Correct the", "List five", "Pretend that you are",
    # Mathematics and code
    "Solve", "Calculate the", "If a", "How many", "Prove that", "Write a Python function", "In SQL, how",
    "Return a JSON object",
)  # fmt: skip

TEXT_OPENINGS = (
    "The", "A", "In", "When", "I", "We", "This", "It was", "If you", "After", "For", "There are", "How to",
    "Scientists", "Many people", "One of the", "She", "On", "To", "Our", "What", "Last", "As", "You",
)  # fmt: skip
